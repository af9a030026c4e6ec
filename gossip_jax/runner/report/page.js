"use strict";
// Draws every chart of the page. A legend's entry hides its curve, or shows it, and pointing at one has the
// others fade; near a point, its figures are told.

const WIDTH = 640, HEIGHT = 400, LEFT = 64, RIGHT = 12, TOP = 26, BOTTOM = 44;
const CIRCLE = "M-3.5 0a3.5 3.5 0 1 0 7 0a3.5 3.5 0 1 0 -7 0";
const SHAPES = { // of matplotlib's markers
  s: "M-3.5-3.5h7v7h-7z", D: "M0-4.5l4.5 4.5l-4.5 4.5l-4.5-4.5z", "^": "M0-4.5l4.5 8h-9z", v: "M0 4.5l4.5-8h-9z" };
const NEAR = 40; // in units of the drawing

function make(parent, name, attributes = {}, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.textContent = text;
  return parent.appendChild(made);
}

function scale({ log, limits }, from, to) {
  const at = log ? (value) => Math.log(Math.max(value, Number.MIN_VALUE)) : (value) => value;
  const [low, high] = limits.map(at);
  return (value) => from + ((to - from) * (at(value) - low)) / (high - low || 1);
}

function drawPanel(panel, into, number) {
  const box = into.appendChild(document.createElement("div"));
  box.className = "panel";
  const svg = make(box, "svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}` });
  const x = scale(panel.x, LEFT, WIDTH - RIGHT), y = scale(panel.y, HEIGHT - BOTTOM, TOP);
  drawAxes(panel, svg, x, y);
  const clip = `clip-${number}`;
  make(make(svg, "clipPath", { id: clip }), "rect", {
    x: LEFT, y: TOP, width: WIDTH - LEFT - RIGHT, height: HEIGHT - TOP - BOTTOM });
  const inside = make(svg, "g", { "clip-path": `url(#${clip})` });
  const groups = []; // what has no name is hidden and shown with the curve before it
  panel.curves.forEach((curve, i) => groups.push(curve.label || !i ? make(inside, "g") : groups[i - 1]));
  for (const band of panel.bands) {
    make(band.curve === null ? inside : groups[band.curve], "polygon", {
      points: band.points.map(([a, b]) => `${x(a)},${y(b)}`).join(" "),
      fill: band.color, "fill-opacity": 0.12 });
  }
  panel.curves.forEach((curve, index) => drawCurve(curve, groups[index], x, y));
  addLegend(panel, box, groups);
  addTip(panel, box, svg, groups, x, y);
}

function drawAxes(panel, svg, x, y) {
  const middle = { "text-anchor": "middle", fill: "currentColor" };
  for (const [value, text] of panel.x.ticks) {
    make(svg, "line", { x1: x(value), x2: x(value), y1: TOP, y2: HEIGHT - BOTTOM, stroke: "#ddd" });
    make(svg, "text", { ...middle, x: x(value), y: HEIGHT - BOTTOM + 16 }, text);
  }
  for (const [value, text] of panel.y.ticks) {
    make(svg, "line", { x1: LEFT, x2: WIDTH - RIGHT, y1: y(value), y2: y(value), stroke: "#ddd" });
    make(svg, "text", { ...middle, "text-anchor": "end", x: LEFT - 6, y: y(value) + 4 }, text);
  }
  make(svg, "text", { ...middle, x: (LEFT + WIDTH - RIGHT) / 2, y: HEIGHT - 8 }, panel.x.label);
  make(svg, "text", { ...middle, x: 0, y: 0,
    transform: `translate(14 ${(TOP + HEIGHT - BOTTOM) / 2}) rotate(-90)` }, panel.y.label);
  make(svg, "text", { ...middle, x: (LEFT + WIDTH - RIGHT) / 2, y: 16 }, panel.title);
}

function drawCurve(curve, group, x, y) {
  const there = (value) => value !== null && value !== undefined;
  const pairs = curve.x.map((a, i) => [a, curve.y[i]]).filter(([a, b]) => there(a) && there(b));
  if (curve.dash !== "none") {
    make(group, "polyline", { points: pairs.map(([a, b]) => `${x(a)},${y(b)}`).join(" "),
      fill: "none", stroke: curve.color, "stroke-width": 1.6, "stroke-dasharray": curve.dash });
  }
  curve.low.forEach((low, i) => {
    if (there(low)) make(group, "line", { x1: x(curve.x[i]), x2: x(curve.x[i]), y1: y(low),
      y2: y(curve.high[i]), stroke: curve.color });
  });
  if (curve.marker) {
    const look = { stroke: curve.color, fill: curve.hollow ? "white" : curve.color };
    for (const [a, b] of pairs) {
      make(group, "path", { d: SHAPES[curve.marker] || CIRCLE, transform: `translate(${x(a)} ${y(b)})`, ...look });
    }
  }
}

function addLegend(panel, box, groups) {
  const legend = box.appendChild(document.createElement("div"));
  legend.className = "legend";
  panel.curves.forEach((curve, index) => {
    if (!curve.label) return;
    const button = legend.appendChild(document.createElement("button"));
    button.setAttribute("aria-pressed", "true");
    const sample = make(button, "svg", { viewBox: "0 0 24 10", width: 24, height: 10,
      style: "display: inline-block; width: 24px; margin-right: 4px" });
    const same = (value) => value, plain = { ...curve, low: [], high: [] };
    drawCurve({ ...plain, x: [1, 23], y: [5, 5], marker: "" }, sample, same, same);
    drawCurve({ ...plain, x: [12], y: [5], dash: "none" }, sample, same, same);
    button.append(curve.label);
    button.onclick = () => {
      const hidden = groups[index].classList.toggle("hidden");
      button.setAttribute("aria-pressed", String(!hidden));
    };
    button.onmouseenter = () => groups.forEach((g) => g.classList.toggle("faint", g !== groups[index]));
    button.onmouseleave = () => groups.forEach((g) => g.classList.remove("faint"));
  });
}

function addTip(panel, box, svg, groups, x, y) {
  const tip = box.appendChild(document.createElement("div"));
  tip.className = "tip hidden";
  const rounded = (value) => value.toLocaleString("en", { maximumSignificantDigits: Number.isInteger(value) ? 21 : 5 });
  const told = (axis, value) => { // a tick may say more than a number, as 1/32 or 100mbit/s
    const [, text] = axis.ticks.find(([where]) => where === value) || [];
    return text && /[^-−.,\d]/.test(text) ? text : rounded(value);
  };
  svg.onmousemove = (event) => {
    const frame = svg.getBoundingClientRect(), unit = WIDTH / frame.width;
    const at = [(event.clientX - frame.left) * unit, (event.clientY - frame.top) * unit];
    let best = null, least = NEAR;
    panel.curves.forEach((curve, index) => {
      if (groups[index].classList.contains("hidden")) return;
      curve.x.forEach((a, i) => {
        if (a === null || curve.y[i] === null) return;
        const distance = Math.hypot(x(a) - at[0], y(curve.y[i]) - at[1]);
        if (distance < least) [best, least] = [[curve, i], distance];
      });
    });
    tip.classList.toggle("hidden", best === null);
    if (best === null) return;
    const [curve, i] = best;
    tip.textContent = `${curve.label}\n${panel.x.label}: ${told(panel.x, curve.x[i])}\n${panel.y.label}: ${told(panel.y, curve.y[i])}`.trim();
    tip.style.top = `${event.clientY - frame.top + 16}px`;
    const across = event.clientX - frame.left, room = frame.width - tip.offsetWidth;
    const beside = across < frame.width / 2 ? across + 16 : across - 16 - tip.offsetWidth;
    tip.style.left = `${Math.max(0, Math.min(room, beside))}px`;
  };
  svg.onmouseleave = () => tip.classList.add("hidden");
}

let number = 0;
for (const chart of document.querySelectorAll(".chart")) {
  for (const panel of JSON.parse(chart.querySelector("script").textContent)) {
    drawPanel(panel, chart, number++);
  }
}
