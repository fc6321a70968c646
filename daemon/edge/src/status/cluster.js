// All daemons, from /v1/admin/daemons: their states, the last hour, hot keys and certificates.
const HOUR = 3600, colourOf = n => ["#2f7ed8", "#c9741a", "#8e5bd0", "#16978d", "#cf4f93", "#7d8a1c"][n] ?? `hsl(${137.5 * n} 45% 66%)`;
// By node id. The points of a daemon that stops answering stay.
let daemons = new Map();
const total = (list, of) => list.reduce((sum, one, i) => sum + (of(one, i) ?? 0), 0);
const levelOf = d => d.report ? d.report.level : d.is_older ? "" : "bad";
const stateOf = d => d.report ? d.report.brief.state.replace("_", " ") : d.is_older ? "older release" : "no answer";
function draw(name, attributes, ...children) {
  const e = document.createElementNS(at("map").namespaceURI, name);
  for (const pair of Object.entries(attributes)) e.setAttribute(...pair);
  e.append(...children);
  return e;
}

// The time up to which the points of all daemons that answer are here.
const knownUntil = () => Math.min(...[...daemons.values()].filter(d => d.report).map(d => d.until), daemons.size ? Number.MAX_SAFE_INTEGER : 0);
function remember(answer, since) {
  daemons = new Map(answer.daemons.map(d => {
    const before = daemons.get(d.node), points = new Map([...before?.points ?? []].filter(([end]) => end > answer.now - HOUR));
    let until = before?.until ?? 0;
    for (const point of d.report?.hour ?? []) { points.set(point.at, point); if (since <= until) until = Math.max(until, point.at); }
    for (const link of d.report?.links ?? []) {
      const sent = link.sent_bytes - before?.report?.links.find(l => l.node === link.node)?.sent_bytes, took = d.report.uptime_ms - before?.report?.uptime_ms;
      if (sent >= 0 && took > 0) link.rate = 1000 * sent / took;
    }
    return [d.node, { ...d, points, until }];
  }));
}
function daemonItem(d, status) {
  const r = d.report, li = make("li", undefined, "site"), head = make("p");
  head.append(tag(stateOf(d), levelOf(d)), make("b", d.region), make("code", short(d.node)), make("span", d.node === status.node ? "this daemon" : ""));
  li.append(head);
  if (r?.level !== "good" && d.node !== status.node) li.append(make("p", r ? r.sentence : d.error, levelOf(d)));
  if (r) li.append(make("p", [grouped.format(r.keys) + " keys", size(r.disk_bytes) + " of " + size(r.disk_bytes_max), "backlog " + grouped.format(r.backlog), "up " + time(r.uptime_ms), r.version, r.brief.url].filter(Boolean).join(" · "), "soft"));
  return li;
}

const worstOf = field => points => points.some(p => p[field] != null) ? Math.max(...points.map(p => p[field] ?? 0)) : null;
const ratioOf = kind => points => { const hits = total(points, p => p[kind + "_hits"]), all = hits + total(points, p => p[kind + "_misses"]); return all ? 100 * hits / all : null; };
const latency = n => (n < 1 ? n.toFixed(2) : ms(n)) + " ms", percent = n => Math.round(n) + " %";
// A title, the value of several daemons' points of one time, its text, and the least top of the scale.
const CHARTS = [
  ["Requests a second", points => total(points, p => p.requests), rate, 1],
  ["API latency, p50", worstOf("p50_ms"), latency, .1],
  ["Hit ratio of keys", ratioOf("key"), percent, 100],
  ["Errors (5xx) a second", points => total(points, p => p.errors), rate, 1],
  ["API latency, p99", worstOf("p99_ms"), latency, .1],
  ["Hit ratio of pages", ratioOf("page"), percent, 100],
];
function chart([title, valueOf, text, topLeast], regions, ends) {
  const valueAt = (some, end) => { const points = some.map(d => d.points.get(end)).filter(Boolean); return points.length ? valueOf(points) : null; };
  const lines = regions.map(own => ends.map(end => valueAt(own, end))), top = Math.max(topLeast, ...lines.map(values => Math.max(...values)));
  const newest = valueAt(regions.flat(), ends.at(-1)), now = newest == null ? "–" : text(newest);
  const paths = lines.map((values, n) => draw("path", { stroke: colourOf(n), d: values.map((v, i) => v == null ? "" : `${values[i - 1] == null ? "M" : "L"}${i} ${(100 - 100 * v / top).toFixed(1)}h.01`).join("") }));
  const box = make("figure"), caption = make("figcaption"), axis = make("small");
  caption.append(make("span", title), make("span", now));
  axis.append(...[ends[0], ends.at(-1)].map(end => make("span", new Date(1000 * end).toLocaleTimeString([], { timeStyle: "short" }))));
  box.append(caption, make("small", text(top)), draw("svg", { viewBox: `0 0 ${ends.length - 1} 100`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}, now ${now}` }, ...paths), axis);
  return box;
}
function showHour(all, { now, point_seconds: step }) {
  // A second is left for every daemon to end its point. A young cluster's plots begin at five minutes.
  const names = [...new Set(all.map(d => d.region))], newest = Math.floor((now - 1) / step) * step;
  const oldest = Math.max(newest - HOUR, Math.min(newest - 300, ...all.map(d => Math.min(...d.points.keys()))));
  const ends = Array.from({ length: (newest - oldest) / step + 1 }, (_, i) => oldest + i * step), regions = names.map(name => all.filter(d => d.region === name));
  at("legend").replaceChildren(...names.map((name, n) => { const e = make("span", name); e.style.borderColor = colourOf(n); return e; }));
  at("charts").replaceChildren(...CHARTS.map(one => chart(one, regions, ends)));
}
function showHotKeys(all) {
  const told = all.flatMap(d => (d.report?.hot_keys ?? []).map(hot => ({ ...hot, region: d.region })));
  const keys = [...new Set(told.map(hot => hot.key))].map(key => told.filter(hot => hot.key === key)), heat = same => total(same, hot => hot.reads + hot.writes);
  at("no-hot").hidden = keys.length > 0;
  at("hot").replaceChildren(...keys.sort((a, b) => heat(b) - heat(a)).slice(0, 10).map(same => {
    const row = make("tr"), name = make("td"), key = same[0].key;
    name.append(make("code", key.length > 120 ? key.slice(0, 120) + "…" : key), " ", make("small", [...new Set(same.map(hot => hot.region))].join(", "), "soft"));
    name.title = key;
    row.append(name, ...["reads", "writes"].map(kind => make("td", rate(total(same, hot => hot[kind])), "number")));
    return row;
  }));
}
function showCertificates(all, now) {
  const told = all.flatMap(d => (d.report?.certificates ?? []).map(c => ({ ...c, region: d.region, day: new Date(1000 * c.ends).toISOString().slice(0, 10) }))).sort((a, b) => a.ends - b.ends);
  const alike = c => told.filter(other => other.name === c.name && other.day === c.day);
  at("certificates").replaceChildren(...told.filter(c => alike(c)[0] === c).map(c => {
    const left = c.ends - now, mark = left <= 0 ? tag("ended", "bad") : tag(left > 3 * 86400 ? grouped.format(Math.floor(left / 86400)) + " days" : time(1000 * left), now >= c.due ? "warn" : "good");
    return item(mark, c.name, `until ${c.day} in ${[...new Set(alike(c).map(one => one.region))].join(", ")}`);
  }));
}
function renewalItem(all) {
  const reports = all.map(d => d.report).filter(Boolean), count = state => reports.filter(r => r.brief.signing === state).length;
  const fault = reports.find(r => r.renewal_fault)?.renewal_fault, signers = count("signer"), isAtRisk = signers === 1 && all.length > 1;
  const [mark, text] = fault ? [tag("failing", "bad"), fault]
    : signers ? [tag("automatic", isAtRisk ? "warn" : "good"), `${signers} of ${all.length} members can sign` + (isAtRisk ? "; copy seal.key to a second one" : "")]
    : count("not_delegated") ? [tag("manual", ""), "not delegated to the cluster"] : [tag("unknown", ""), "not reported by every member"];
  return item(mark, "Renewal", text);
}
function showBackup(all, now) {
  const last = all.map(d => d.report?.backup).filter(b => b?.at).sort((a, b) => b.at - a.at)[0];
  if (!last) return at("backup").replaceChildren(item(tag("none", ""), "Last backup", "none is recorded"));
  const age = Math.max(0, now - last.at), isStale = last.stale_after > 0 && age > last.stale_after;
  at("backup").replaceChildren(item(tag(time(1000 * age) + " ago", isStale ? "warn" : "good"), "Last backup", new Date(1000 * last.at).toLocaleString() + (last.is_partial ? ", some namespaces only" : "")));
}
function showCluster(answer, since, status) {
  at("main").classList.toggle("alone", !answer);
  if (!answer) return;
  remember(answer, since);
  const all = [...daemons.values()];
  at("daemons").replaceChildren(...[...all].sort((a, b) => (levelOf(a) === "good") - (levelOf(b) === "good")).map(d => daemonItem(d, status)));
  showMap(all, status);
  showHour(all, answer);
  showHotKeys(all);
  showCertificates(all, answer.now);
  at("certificates").prepend(renewalItem(all));
  showBackup(all, answer.now);
}
