// The map: a ring of regions with this one on top, on which near regions are neighbours.
const MAP = { middle: 200, radius: 132, top: 50, row: 84 };
// Up to so many regions, the figures of every link stand on it. With more, those from here stand at each region.
const LABELLED_REGIONS = 3;
// With more than this, only this region's links and the broken ones are drawn.
const FULL_MAP_REGIONS = 5;
let ring = { key: "", names: [] };

// Regions stay where they are while links are down.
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
  const label = (x, y, text, kind = "") => labels.push(draw("text", { x, y, class: kind }, text));
  names.forEach((a, i) => names.slice(0, i).forEach((b, j) => {
    const [x1, y1] = places[i], [x2, y2] = places[j], link = linkBetween(all, a, b), kind = link.level === "bad" ? "bad" : "";
    if (names.length > FULL_MAP_REGIONS && j > 0 && !kind) return;
    const words = kind ? ["no link"] : link.level === "unknown" ? ["not seen"] : [ms(trips[a]?.[b]) + " ms", link.bytes != null && size(link.bytes) + "/s"].filter(Boolean);
    shapes.push(draw("line", { x1, y1, x2, y2, class: link.level, "stroke-width": 1.5 + 1.5 * Math.log10(1 + link.bytes / 1e4) }, draw("title", {}, `${a} – ${b}: ${words.join(", ")}`)));
    if (names.length <= LABELLED_REGIONS) words.forEach((word, n) => label((x1 + x2) / 2, (y1 + y2) / 2 + 15 * n, word, kind));
    else if (j === 0) label(x1, y1 + 58, words.join(", "), kind);
  }));
  names.forEach((name, i) => {
    const [x, y] = places[i], own = all.filter(d => d.region === name), heard = own.filter(d => d.report), top = i ? y + 28 : y - 36;
    shapes.push(draw("circle", { cx: x, cy: y, r: 11, class: ["bad", "warn", "good"].find(level => own.some(d => levelOf(d) === level)) ?? "unknown" }));
    if (i === 0) shapes.push(draw("circle", { cx: x, cy: y, r: 15, class: "here" }));
    label(x, top, name.length > 17 ? name.slice(0, 8) + "…" + name.slice(-8) : name, "name");
    label(x, top + 15, heard.length ? rate(total(heard, d => d.report.brief.requests_per_second)) + " requests/s" : stateOf(own[0]), "soft");
  });
  at("map").setAttribute("viewBox", `0 0 ${2 * MAP.middle} ${Math.max(...places.map(([, y]) => y)) + 62}`);
  at("map").replaceChildren(...shapes, ...labels);
}
