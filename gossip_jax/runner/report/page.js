"use strict";
// Hands each figure to plotly, one at a time, so that the page responds while the later ones are drawn.
(async () => {
  const config = { responsive: true, displaylogo: false, modeBarButtons: [["zoom2d", "pan2d", "resetScale2d", "toImage"]] };
  for (const plot of document.querySelectorAll(".plot")) {
    const { data, layout } = JSON.parse(plot.previousElementSibling.textContent);
    if (plot.clientWidth < 600) Object.assign(layout.legend, { orientation: "h", yref: "container", y: 0, yanchor: "bottom" });
    await Plotly.newPlot(plot, data, layout, config);
    await new Promise((resolve) => setTimeout(resolve));
  }
  document.body.classList.add("drawn");
})();
