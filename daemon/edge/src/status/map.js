// Drawings: line charts, the map of regions, and where the namespaces are.
function draw(name, attributes, ...children) {
  const e = document.createElementNS(at("map").namespaceURI, name);
  for (const pair of Object.entries(attributes)) e.setAttribute(...pair);
  e.append(...children);
  return e;
}

// The end of a y axis: a round number whose half is round too.
function axisMax(value, isBytes) {
  if (isBytes) return 2 ** Math.ceil(Math.log2(value));
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 4, 6, 8, 10].find(n => n * power >= value);
}
// Draws `range` seconds up to `end`. A line is a colour and [seconds since 1970, value] pairs; a null value is a gap.
function lineChart({ title, unit, lines, current }, end, range) {
  const visible = lines.map(line => line.points.filter(([t]) => t >= end - range && t <= end));
  const max = axisMax(Math.max(unit.minScale, ...visible.flat().map(([, value]) => value ?? 0)), unit.isBytes);
  const x = t => (100 - 100 * (end - t) / range).toFixed(2), y = value => (100 - 100 * value / max).toFixed(2);
  const now = current == null ? "–" : unit.format(current), plot = make("div", "", "plot");
  const svg = draw("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": `${title}, now ${now}` });
  const label = (text, axis, position) => { const e = make("span", text, axis); Object.assign(e.style, position); plot.append(e); };
  for (const value of unit.isCount && max % 2 ? [0, max] : [0, max / 2, max]) {
    svg.append(draw("line", { x1: 0, x2: 100, y1: y(value), y2: y(value), class: value ? "" : "axis" }));
    label(value ? unit.format(value).replace(/\.0+\b/, "") : "0", "y", { top: y(value) + "%" });
  }
  const step = range <= 300 ? 60 : range <= 900 ? 300 : 900;
  for (let t = Math.ceil((end - range) / step) * step; t <= end; t += step) {
    svg.append(draw("line", { x1: x(t), x2: x(t), y1: 0, y2: 104 }));
    label(new Date(1000 * t).toLocaleTimeString([], { timeStyle: "short", hourCycle: "h23" }), "x", { left: x(t) + "%" });
  }
  svg.append(draw("line", { x1: 0, x2: 0, y1: 0, y2: 100, class: "axis" }));
  visible.forEach((points, n) => {
    // The short horizontal stroke makes a lone point visible.
    const segments = points.map(([t, value], i) => value == null ? "" : `${points[i - 1]?.[1] == null ? "M" : "L"}${x(t)} ${y(value)}h.01`);
    svg.append(draw("path", { stroke: lines[n].colour, d: segments.join("") }));
  });
  plot.append(svg);
  return make("figure", [make("figcaption", [make("span", title), make("span", "now " + now, "soft")]), plot]);
}

// The map is a ring with this region on top. Nearby regions are neighbours.
const MAP = { middle: 200, radius: 132, top: 50, row: 84 };
// Up to this many regions, every link has a label. With more, each region shows the figures of its link to this one.
const LABELLED_REGIONS = 3;
// With more regions than this, only this region's links and broken links are drawn.
const FULL_MAP_REGIONS = 5;
let ring = { key: "", names: [] };

// Regions keep their positions while links are down.
function ringOf(names, here, trips) {
  const isMeasured = names.every(a => names.every(b => a === b || trips[a]?.[b] != null));
  if (ring.key === names.join() && (ring.isMeasured || !isMeasured)) return ring.names;
  const order = [here], left = names.filter(name => name !== here), away = name => trips[order.at(-1)]?.[name] ?? 1e9;
  while (left.length) order.push(left.sort((a, b) => away(a) - away(b)).shift());
  ring = { key: names.join(), isMeasured, names: order };
  return order;
}
function placeOf(i, count) {
  const side = i === 0 || 2 * i === count ? 0 : 2 * i < count ? 1 : -1, bulge = .55 + .45 * Math.abs(Math.sin(2 * Math.PI * i / count));
  return [MAP.middle + side * MAP.radius * bulge, MAP.top + Math.min(i, count - i) * MAP.row * (count > LABELLED_REGIONS ? 1 : 1.8)];
}
function linkBetween(all, a, b) {
  const regionOf = node => daemons.get(node)?.region;
  const links = all.filter(d => d.report && [a, b].includes(d.region)).flatMap(d => d.report.links.filter(l => regionOf(l.node) === (d.region === a ? b : a)));
  const broken = links.filter(l => ["disconnected", "silent", "unheard"].includes(l.state)).length;
  const level = !links.length ? "unknown" : broken === links.length ? "bad" : links.some(l => l.state !== "healthy") ? "warn" : "good";
  return { level, bytes: links.some(l => l.rate != null) ? total(links, l => l.rate) : null };
}
function showMap(all, status) {
  const trips = status.round_trips.round_trip_ms, names = ringOf([...new Set(all.map(d => d.region))], status.region, trips);
  const places = names.map((_, i) => placeOf(i, names.length)), shapes = [], labels = [];
  const mapped = latest.placement?.namespaces.find(ns => ns.name === at("mapped").value);
  const label = (x, y, text, kind = "") => labels.push(draw("text", { x, y, class: kind }, text));
  names.forEach((a, i) => names.slice(0, i).forEach((b, j) => {
    const [x1, y1] = places[i], [x2, y2] = places[j], link = linkBetween(all, a, b), kind = link.level === "bad" ? "bad" : "";
    if (names.length > FULL_MAP_REGIONS && j > 0 && !kind) return;
    const words = kind ? ["link down"] : link.level === "unknown" ? ["unknown"] : [ms(trips[a]?.[b]) + " ms", link.bytes != null && size(link.bytes) + "/s"].filter(Boolean);
    shapes.push(draw("line", { x1, y1, x2, y2, class: link.level, "stroke-width": 1.5 + 1.5 * Math.log10(1 + link.bytes / 1e4) }, draw("title", {}, `${a} – ${b}: ${words.join(", ")}`)));
    if (names.length <= LABELLED_REGIONS) words.forEach((word, n) => label((x1 + x2) / 2, (y1 + y2) / 2 + 15 * n, word, kind));
    else if (j === 0) label(x1, y1 + 58, words.join(", "), kind);
  }));
  names.forEach((name, i) => {
    const [x, y] = places[i], own = all.filter(d => d.region === name), heard = own.filter(d => d.report), top = i ? y + 28 : y - 36;
    shapes.push(draw("circle", { cx: x, cy: y, r: 8, class: ["bad", "warn", "good"].find(level => own.some(d => levelOf(d) === level)) ?? "unknown" }));
    if (i === 0) shapes.push(draw("circle", { cx: x, cy: y, r: 17, class: "here" }));
    const share = 100 * (mapped?.regions.find(of => of.region === name)?.share ?? 0);
    const arc = { cx: x, cy: y, r: 12.5, class: "share", pathLength: 100, "stroke-dasharray": `${share} 100`, transform: `rotate(-90 ${x} ${y})` };
    if (share) shapes.push(draw("circle", arc, draw("title", {}, `${name} holds ${percent(share)} of ${mapped.name}`)));
    label(x, top, name.length > 17 ? name.slice(0, 8) + "…" + name.slice(-8) : name, "name");
    label(x, top + 15, heard.length ? rate(total(heard, d => d.report.brief.requests_per_second)) + " requests/s" : stateOf(own[0]), "soft");
  });
  at("map").setAttribute("viewBox", `0 0 ${2 * MAP.middle} ${Math.max(...places.map(([, y]) => y)) + 62}`);
  at("map").replaceChildren(...shapes, ...labels);
}

// Namespaces that are placed alike share a row.
function showPlacement({ namespaces }) {
  const select = at("mapped"), chosen = select.value || "data", rows = new Map();
  if ([...select.options].map(option => option.value).join() !== namespaces.map(ns => ns.name).join()) {
    fill("mapped", namespaces.map(ns => new Option(ns.name, ns.name, false, ns.name === chosen)));
  }
  for (const ns of namespaces) {
    const key = JSON.stringify([ns.mode, ns.policy, ns.regions]);
    if (!rows.has(key)) rows.set(key, { ...ns, names: [] });
    rows.get(key).names.push(ns.name);
  }
  const cell = of => {
    const e = make("td", [percent(100 * of.share), make("small", `${Math.round(of.first_read_ms)} / ${Math.round(of.majority_ms)}`)], "number");
    e.style.background = `rgba(var(--heat), ${.25 * of.share})`;
    return e;
  };
  const rowOf = ns => make("tr", [heading([ns.names.join(", "), make("small", `${ns.mode}, ${ns.policy}`)], "row"), ...ns.regions.map(cell)]);
  fill("placement", [
    make("thead", make("tr", [make("td", "Namespace"), ...namespaces[0].regions.map(of => heading(of.region, "col"))])),
    make("tbody", [...rows.values()].map(rowOf)),
  ]);
}
