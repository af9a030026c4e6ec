"use strict";
// Hands the figures to plotly one at a time, the nearest first, so that the page responds meanwhile.
(async () => {
  const config = { responsive: true, displaylogo: false, modeBarButtons: [["zoom2d", "pan2d", "resetScale2d", "toImage"]] };
  const pending = [...document.querySelectorAll(".plot")];
  const distance = (plot) => Math.abs(plot.getBoundingClientRect().top);
  while (pending.length) {
    const plot = pending.sort((a, b) => distance(a) - distance(b)).shift();
    const { data, layout } = JSON.parse(plot.previousElementSibling.textContent);
    if (plot.clientWidth < 600) Object.assign(layout.legend, { orientation: "h", yref: "container", y: 0, yanchor: "bottom" });
    await Plotly.newPlot(plot, data, layout, config);
    await new Promise((resolve) => setTimeout(resolve));
  }
  document.body.classList.add("drawn");
})();
