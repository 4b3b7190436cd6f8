// Who calls whom: one box for each process, to the right of its callers, and a line whose width follows the rate.

import { svg } from "./dom.js";
import { clip, count, ms, number } from "./format.js";
import { empty, scrolling, table } from "./widgets.js";

const MOST_DRAWN = 40;
const [ROW, TOP] = [60, 20];

export function callMap({ edges, unmapped }) {
  if (!edges.length) return empty("No calls so far");
  return [
    scrolling(diagram(edges.slice(0, MOST_DRAWN))),
    table([
      ["Caller", (edge) => edge.from, "strong wrap"],
      ["Service", (edge) => edge.to, "strong wrap"],
      ["Rate", (edge) => `${number(edge.rate)}/s`, "number"],
      ["Median", (edge) => ms(edge.p50_ms), "number"],
      ["p99", (edge) => ms(edge.p99_ms), "number"],
      ["Calls", (edge) => count(edge.calls), "number"],
      ["Errors", (edge) => count(edge.errors), "number"],
    ], edges),
    unmapped > 0 && empty(`${count(unmapped)} calls between further clients are not shown`),
  ];
}

/** Return the names by column. Each is to the right of its callers, except for the call that closes a cycle. */
function columnsOf(edges) {
  const names = [...new Set(edges.flatMap((edge) => [edge.from, edge.to]))].sort();
  const callees = (name) => edges.filter((edge) => edge.from === name).map((edge) => edge.to);
  const isCalled = (name) => edges.some((edge) => edge.to === name && edge.from !== name);
  const [order, seen] = [[], new Set()];
  const visit = (name) => {
    if (seen.has(name)) return;
    seen.add(name);
    callees(name).forEach(visit);
    order.unshift(name);
  };
  names.toSorted((a, b) => isCalled(a) - isCalled(b)).forEach(visit);
  const depths = new Map(names.map((name) => [name, 0]));
  for (const [index, name] of order.entries()) {
    for (const callee of callees(name).filter((one) => order.indexOf(one) > index)) {
      depths.set(callee, Math.max(depths.get(callee), depths.get(name) + 1));
    }
  }
  // Placing each box at the average height of its callers keeps the lines from crossing.
  const heights = new Map();
  const wanted = (name) => {
    const callers = edges.filter((edge) => edge.to === name && heights.has(edge.from)).map((edge) => heights.get(edge.from));
    return callers.reduce((sum, height) => sum + height, 0) / (callers.length || 1);
  };
  return Array.from({ length: Math.max(...depths.values()) + 1 }, (_, depth) => {
    const column = names.filter((name) => depths.get(name) === depth).sort((a, b) => wanted(a) - wanted(b));
    column.forEach((name, row) => heights.set(name, (row + 0.5) / column.length));
    return column;
  });
}

function diagram(edges) {
  const columns = columnsOf(edges);
  const step = Math.max(Math.min((Math.min(innerWidth, 1440) - 96) / columns.length, 300), 170);
  const boxWidth = Math.min(step - 56, 190);
  const rows = Math.max(...columns.map((names) => names.length));
  const places = new Map(columns.flatMap((names, column) =>
    names.map((name, row) => [name, { column, x: 16 + column * step, y: TOP + ((row + 0.5) * rows * ROW) / names.length }])));
  const busiest = Math.max(...edges.map((edge) => edge.rate), 1);
  const line = (edge) => {
    const [from, to] = [places.get(edge.from), places.get(edge.to)];
    const forward = to.column > from.column;
    const [start, end] = [forward || from === to ? from.x + boxWidth : from.x, forward ? to.x : to.x + boxWidth];
    const sign = forward ? 1 : -1;
    const [top, bottom] = forward ? [from.y, to.y] : [from.y + (from === to ? -12 : 12), to.y + 12];
    const reach = from === to ? 30 : (end - start) / 2;
    // A line bends around the columns that it skips, so that it does not seem to end at their boxes.
    const bend = Math.abs(to.column - from.column) > 1 ? sign * -ROW * 0.75 : 0;
    const d = `M${start} ${top}C${start + reach} ${top + bend} ${from === to ? end + reach : end - reach} ${bottom + bend} ${end - sign * 6} ${bottom}`;
    const failing = edge.errors && "failing";
    return [
      svg("path.edge", { d, class: failing, "stroke-width": 1.25 + 5 * Math.sqrt(edge.rate / busiest) },
        svg("title", `${edge.from} → ${edge.to}: ${number(edge.rate)}/s, median ${ms(edge.p50_ms)}, ${edge.errors} errors`)),
      svg("path.head", { d: `M${end} ${bottom}l${-8 * sign} -5v10z`, class: failing }),
    ];
  };
  const box = ([name, { x, y }]) => {
    const received = edges.filter((edge) => edge.to === name);
    const counted = received.length ? received : edges.filter((edge) => edge.from === name);
    const latencies = received.map((edge) => edge.p99_ms).filter((value) => value != null);
    const rate = `${number(counted.reduce((sum, edge) => sum + edge.rate, 0))}/s`;
    return svg("g", { transform: `translate(${x} ${y})` },
      svg("rect.box", { x: 0.5, y: -20, width: boxWidth - 1, height: 40, rx: 6 }),
      svg("text.strong", { x: 12, y: -3 }, clip(name, Math.floor(boxWidth / 7.5)), svg("title", name)),
      svg("text.note", { x: 12, y: 12 }, rate, latencies.length > 0 && boxWidth > 140 && ` · p99 ${ms(Math.max(...latencies))}`));
  };
  const [width, height] = [(columns.length - 1) * step + boxWidth + 56, rows * ROW + 2 * TOP];
  return svg("svg.diagram", { width, height, role: "img", "aria-label": "Call map; the table below has its data" }, edges.map(line), [...places].map(box));
}
