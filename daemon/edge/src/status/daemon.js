"use strict";
// What the daemon that serves the page tells of itself.
const at = id => document.getElementById(id);
const make = (name, text, className) => { const e = document.createElement(name); if (text !== undefined) e.textContent = text; if (className) e.className = className; return e; };
const tag = (text, kind) => make("span", text, "tag " + kind);
const grouped = new Intl.NumberFormat("en");
const ms = n => n == null ? "–" : n < 10 ? n.toFixed(1) : Math.round(n).toString();
const size = n => { const units = ["B", "KiB", "MiB", "GiB", "TiB"]; let i = 0; while (n >= 1024 && i < 4) { n /= 1024; i++; } return (i && n < 10 ? n.toFixed(1) : Math.round(n)) + " " + units[i]; };
const time = n => { const s = Math.floor(n / 1000); return s < 60 ? s + " s" : s < 3600 ? Math.floor(s / 60) + " min" : s < 86400 ? Math.floor(s / 3600) + " h " + Math.floor(s % 3600 / 60) + " min" : Math.floor(s / 86400) + " d " + Math.floor(s % 86400 / 3600) + " h"; };
const short = text => text.replace(/\b[0-9a-f]{32}\b/g, id => id.slice(0, 12));

function figure(name, value, note) {
  const box = make("div"), dd = make("dd", value);
  if (note) { dd.append(" "); dd.append(make("small", note)); }
  box.append(make("dt", name), dd);
  return box;
}
function showFigures(s) {
  const alive = s.members.filter(m => m.liveness === "alive").length, r = s.replication, c = s.council, p = s.placement;
  at("figures").replaceChildren(
    figure("Members alive", alive + " of " + s.members.length),
    figure("Keys here", grouped.format(s.store.keys), size(s.store.bytes)),
    figure("On disk", size(s.store.disk_bytes), "of " + size(s.store.disk_bytes_max)),
    figure("Replication backlog", grouped.format(r.backlog), r.oldest_ms == null ? "" : "oldest " + time(r.oldest_ms)),
    figure("Watches", grouped.format(s.watches || 0)),
    figure("Council", c.role, "term " + c.term + ", file " + c.revision),
    figure("Placement epoch", p.epoch_eventual + " / " + p.epoch_strong, p.slots_moving ? p.slots_moving + " slots moving" : "settled"),
    figure("Up for", time(s.uptime_ms), "start " + s.incarnation));
}
function memberRow(m) {
  const row = make("tr"), region = make("th", m.region + (m.zone ? " / " + m.zone : ""));
  region.scope = "row";
  const node = make("td"); node.append(make("code", short(m.node))); node.title = m.node;
  const state = make("td"); state.append(tag(m.liveness, { alive: "good", suspect: "warn", down: "bad" }[m.liveness] || ""));
  row.append(region, node, state, make("td", [m.me && "this daemon", m.voter && "voter"].filter(Boolean).join(", ") || "–"), make("td", m.address),
    make("td", m.me ? "–" : ms(m.round_trip_ms) + " ms", "number"), make("td", m.backlog == null ? "–" : grouped.format(m.backlog), "number"), make("td", String(m.capacity / 100), "number"));
  return row;
}
function showTrips(matrix) {
  const names = [...new Set(Object.keys(matrix).concat(...Object.values(matrix).map(Object.keys)))].sort();
  at("no-trips").hidden = names.length > 0;
  const head = make("thead"), top = make("tr"), body = make("tbody");
  top.append(make("td"));
  for (const name of names) { const th = make("th", name, "number"); th.scope = "col"; top.append(th); }
  head.append(top);
  const most = Math.max(1, ...Object.values(matrix).flatMap(Object.values));
  for (const from of names) {
    const row = make("tr"), th = make("th", from); th.scope = "row"; row.append(th);
    for (const to of names) {
      const n = matrix[from] && matrix[from][to], cell = make("td", from === to && n == null ? "·" : ms(n));
      if (n != null) cell.style.background = "rgba(var(--heat)," + (0.04 + 0.3 * n / most) + ")";
      row.append(cell);
    }
    body.append(row);
  }
  at("trips").replaceChildren(...(names.length ? [head, body] : []));
}
function item(mark, name, text, title) { const li = make("li"); li.append(mark); if (name) li.append(make("b", name)); li.append(make("span", short(text))); if (title) li.title = title; return li; }
function peerItem(p) {
  const mark = p.refusal ? tag("refuses", "bad") : p.lapsed_since != null ? tag("lapsed", "bad") : p.oldest_ms >= 10000 ? tag("behind", "warn") : tag("keeps up", "good");
  const text = [p.node, grouped.format(p.backlog) + " writes wait", p.backlog_bytes != null && size(p.backlog_bytes), p.oldest_ms != null && "oldest " + time(p.oldest_ms),
    p.lapsed_since != null && "no writes kept since " + new Date(p.lapsed_since).toLocaleString(), p.refusal];
  return item(mark, p.region, text.filter(Boolean).join(" · "), p.node);
}
function showReplication(r) {
  at("replication").hidden = !r;
  if (!r) return;
  const keys = r.divergence.reduce((sum, d) => sum + d.keys, 0), c = r.copies, asked = c.hits + c.misses;
  const blind = c.streams.some(s => s.age_ms == null), oldest = Math.max(0, ...c.streams.map(s => s.age_ms || 0));
  const copies = [grouped.format(c.entries) + " of " + size(c.bytes), asked && Math.round(100 * c.hits / asked) + " % of reads hit", c.streams.length && (blind ? "age not known for some" : "at most " + ms(oldest) + " ms old")];
  at("concerns").replaceChildren(...r.concerns.map(text => item(tag("look", "warn"), "", text, text)));
  at("replicas").replaceChildren(...r.peers.map(peerItem),
    item(keys ? tag("differ", "warn") : tag("equal", "good"), "Last comparison", keys ? grouped.format(keys) + " keys in " + r.divergence.length + " slots" : "no keys differ"),
    item(r.under_replicated_keys ? tag("too few", "warn") : tag("enough", "good"), "Replicas", r.under_replicated_keys ? grouped.format(r.under_replicated_keys) + " keys are under-replicated" : "every key here has all of its own"),
    item(blind ? tag("partly", "warn") : tag("in use", "good"), "Copies", copies.filter(Boolean).join(" · ")));
}
function showStrong(r) {
  at("strong").hidden = !r;
  if (!r) return;
  const o = r.operations, short = o.warm + o.granted, writes = short + o.prepared + o.owner, m = r.moves, waits = r.forgetting_waits_for;
  const warm = writes ? Math.round(100 * short / writes) + " % in one round trip here" : "", failed = o.nothing_happened + o.outcome_unknown;
  at("strong-concerns").replaceChildren(...r.concerns.map(text => item(tag("look", "warn"), "", text, text)));
  at("strong-items").replaceChildren(
    item(tag("since start", ""), "Operations", [grouped.format(o.read) + " reads", grouped.format(writes) + " writes", warm, o.owner && grouped.format(o.owner) + " at the slot's owner"].filter(Boolean).join(" · ")),
    item(o.outcome_unknown ? tag("look", "warn") : tag(failed ? "told" : "none", failed ? "" : "good"), "Not answered", grouped.format(o.nothing_happened) + " where nothing happened · " + grouped.format(o.outcome_unknown) + " with an unknown outcome"),
    item(r.slots_joint ? tag("moving", "warn") : tag("settled", "good"), "Slots", [grouped.format(r.slots_owned) + " owned here", grouped.format(r.slots_joint) + " between two replica sets", m && grouped.format(Math.max(0, m.keys_listed - m.keys_certified)) + " keys to certify"].filter(Boolean).join(" · ")),
    item(waits.length ? tag("waits", "warn") : tag("goes on", "good"), "Forgetting", [grouped.format(r.dead_keys) + " of " + grouped.format(r.keys) + " keys are dead", waits.length && "waits for " + waits.map(w => w.region + " (" + w.node + ")").join(", ")].filter(Boolean).join(" · ")));
}
const last = (list, count) => list.slice(-count).reduce((sum, n) => sum + n, 0);
const rate = n => n >= 100 ? grouped.format(Math.round(n)) : n >= 10 ? n.toFixed(0) : n.toFixed(1);
function plot(name, now, values, most, kind) {
  const SVG = document.querySelector("svg").namespaceURI, box = make("figure"), caption = make("figcaption"), svg = document.createElementNS(SVG, "svg"), area = document.createElementNS(SVG, "path");
  const top = Math.max(most, 1e-9), width = 180, y = v => (47 - 45 * Math.min(v, top) / top).toFixed(1);
  caption.append(make("span", name), make("span", now));
  svg.setAttribute("viewBox", "0 0 " + (width - 1) + " 48"); svg.setAttribute("preserveAspectRatio", "none"); svg.setAttribute("role", "img"); svg.setAttribute("aria-label", name + " over the last hour, now " + now);
  // Spans without a value are gaps; the newest one is at the right edge.
  let path = "", from = null; const first = width - values.length;
  values.forEach((v, i) => { if (v == null) { if (from != null) path += "V48H" + from + "Z"; from = null; return; } const x = first + i; path += from == null ? "M" + x + " 48V" + y(v) : "L" + x + " " + y(v); if (from == null) from = x; if (i === values.length - 1) path += "H" + (x + .9) + "V48H" + from + "Z"; });
  area.setAttribute("d", path); area.setAttribute("fill", "currentColor"); area.setAttribute("fill-opacity", ".28"); area.setAttribute("stroke", "currentColor"); area.setAttribute("vector-effect", "non-scaling-stroke");
  svg.append(area); box.append(caption, svg); if (kind) box.className = kind;
  return box;
}
function siteItem(o, seconds) {
  const li = make("li", undefined, "site"), head = make("p"), plots = make("div", undefined, "plots"), h = o.hour, minute = Math.max(1, Math.min(h.requests.length, Math.round(60 / seconds)));
  const down = o.upstreams.filter(u => !u.is_up), per = n => n / (minute * seconds), askable = last(h.askable, minute), errors = last(h.errors, minute);
  head.append(o.maintenance ? tag("maintenance", "warn") : down.length ? tag(down.length === o.upstreams.length ? "down" : "partly down", down.length === o.upstreams.length ? "bad" : "warn") : tag("well", "good"), make("b", o.name), make("span", o.hosts.join(", "), "soft"),
    make("span", o.upstreams.map(u => u.upstream + (u.is_up ? " " + ms(u.latency_ms) + " ms" : " is down" + (u.reason ? ": " + u.reason : ""))).join(" · "), "soft"));
  const ratios = h.askable.map((n, i) => n ? h.hits[i] / n : null);
  plots.append(plot("Hit ratio", askable ? Math.round(100 * last(h.hits, minute) / askable) + " %" : "–", ratios, 1),
    plot("Requests a second", rate(per(last(h.requests, minute))), h.requests, Math.max(...h.requests, 1)),
    plot("Traffic", size(per(last(h.bytes, minute))) + "/s", h.bytes, Math.max(...h.bytes, 1)),
    plot("Errors (5xx)", grouped.format(errors) + " in a minute", h.errors, Math.max(...h.errors, 1), "errors"),
    plot("Upstreams up", (o.upstreams.length - down.length) + " of " + o.upstreams.length, h.upstreams_up, Math.max(o.upstreams.length, 1)));
  li.append(head, plots);
  return li;
}
function showSites(r) {
  at("sites").hidden = !r;
  if (!r) return;
  const c = r.cache;
  at("site-items").replaceChildren(item(tag("cache", ""), "", grouped.format(c.objects) + " answers, " + size(c.memory_bytes) + " of " + size(c.memory_bytes_max)), ...r.origins.map(o => siteItem(o, r.point_seconds)));
}
function show(s) {
  at("main").classList.remove("empty");
  at("where").textContent = s.cluster + " · " + s.region + (s.zone ? " / " + s.zone : "") + " · node " + short(s.node) + " · " + s.version;
  showFigures(s);
  at("members").replaceChildren(...s.members.map(memberRow));
  showTrips(s.round_trips.round_trip_ms);
  at("checks").replaceChildren(...s.checks.map(c => { const li = make("li"); li.append(tag(c.ok ? "passes" : "fails", c.ok ? "good" : "bad"), make("b", c.name), make("span", short(c.detail))); li.title = c.detail; return li; }));
  at("seen").textContent = "Last answer " + new Date().toLocaleTimeString() + ".";
}
