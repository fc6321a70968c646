"use strict";
// Formatting, and the reports of the daemon that serves the page: status, replication, strong keys and sites.
const at = id => document.getElementById(id);
// Strings always become text nodes, never markup.
function make(name, content = [], className = "") {
  const e = document.createElement(name);
  e.append(...[content].flat());
  if (className) e.className = className;
  return e;
}
const fill = (id, content) => at(id).replaceChildren(...[content].flat().filter(Boolean));
const tag = (text, level = "") => make("span", text, "tag " + level);
const join = (...parts) => parts.filter(Boolean).join(" · ");
const total = (list, of = n => n) => list.reduce((sum, one) => sum + (of(one) ?? 0), 0);
const count = new Intl.NumberFormat("en").format;
const plural = (n, noun) => `${count(n)} ${noun}${n === 1 ? "" : "s"}`;
const rate = n => n >= 10 ? count(Math.round(n)) : n.toFixed(1);
const percent = n => Math.round(n) + " %";
const ms = n => n == null ? "–" : n < 10 ? n.toFixed(1) : Math.round(n).toString();
function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10)), n = bytes / 1024 ** power;
  return (power && n < 10 ? n.toFixed(1) : Math.round(n)) + " " + ["B", "KiB", "MiB", "GiB", "TiB"][power];
}
function time(millis) {
  const s = Math.floor(millis / 1000), min = Math.floor(s / 60), h = Math.floor(min / 60);
  return !min ? `${s} s` : !h ? `${min} min` : h < 24 ? `${h} h ${min % 60} min` : `${Math.floor(h / 24)} d ${h % 24} h`;
}
const shortIds = text => text.replace(/\b[0-9a-f]{32}\b/g, id => id.slice(0, 12));
const figure = (name, value, note = "") => make("div", [make("dt", name), make("dd", [value, " ", make("small", note)])]);
function item(badge, name, text) {
  return Object.assign(make("li", [badge, ...name ? [make("b", name)] : [], make("span", shortIds(text))]), { title: text });
}
// A row of the table whose body is `id`. Its cells take their alignment, and their label in a narrow window, from the column headers.
function row(id, cells) {
  const headers = at(id).parentElement.tHead.rows[0].cells;
  return make("tr", cells.map((content, i) => {
    const cell = make(i ? "td" : "th", content, headers[i].className);
    if (i) cell.dataset.label = headers[i].textContent; else cell.scope = "row";
    return cell;
  }));
}
// Units of chart values. `minScale` keeps noise from filling an idle chart.
const UNITS = {
  rate: { format: rate, minScale: 1 },
  percent: { format: percent, minScale: 100 },
  latency: { format: n => (n < 1 ? n.toFixed(2) : ms(n)) + " ms", minScale: .1 },
  bytes: { format: size, minScale: 1024, isBytes: true },
  count: { format: count, minScale: 1, isCount: true },
};

function showStatus(s) {
  const { council, placement, replication, store } = s;
  at("where").textContent = join(s.cluster, s.region + (s.zone ? " / " + s.zone : ""), "node " + shortIds(s.node), s.version);
  fill("store", [
    figure("Keys", count(store.keys), size(store.bytes)),
    figure("Disk", size(store.disk_bytes), "of " + size(store.disk_bytes_max)),
    figure("Replication backlog", plural(replication.backlog, "write"), replication.oldest_ms == null ? "" : "oldest " + time(replication.oldest_ms)),
    figure("Open watches", count(s.watches ?? 0)),
  ]);
  fill("council", [
    figure("Leader", s.members.find(m => m.node === council.leader)?.region ?? "none", "term " + council.term),
    figure("This daemon", council.role),
    figure("Cluster file", "revision " + council.revision),
    figure("Placement epochs", `${placement.epoch_eventual} / ${placement.epoch_strong}`, "eventual / strong"),
    figure("Slots moving", count(placement.slots_moving)),
  ]);
  // Like `doctor`, the page leaves out the warning about seeds under `isochrone dev`.
  const checks = s.checks.filter(check => check.name !== "seeds" || reportOf(s.node)?.lacks_seeds !== false);
  fill("checks", checks.map(check => item(checkBadge(check, s), check.name, check.detail)));
  showRoundTrips(s.round_trips.round_trip_ms);
}
// Some checks never fail readiness, so their `ok` does not mean that all is well.
function checkBadge(check, s) {
  if (!check.ok) return tag("failed", "bad");
  const report = reportOf(s.node), warnings = {
    council: !s.council.leader,
    peers: s.members.some(m => m.liveness !== "alive") || (s.health?.level !== "good" && s.health?.sentence.includes(check.detail)),
    certificate: report?.certificates.some(c => c.name === "peer.cert" && latest.survey.now >= c.due),
    seeds: true,
  };
  return warnings[check.name] ? tag("warning", "warn") : check.name in warnings ? tag("info") : tag("passed", "good");
}
const heading = (name, scope) => Object.assign(make("th", name, scope === "col" ? "number" : ""), { scope });
function showRoundTrips(matrix) {
  const names = [...new Set([...Object.keys(matrix), ...Object.values(matrix).flatMap(Object.keys)])].sort();
  const longest = Math.max(1, ...Object.values(matrix).flatMap(Object.values));
  const cell = n => {
    const e = make("td", ms(n), "number");
    if (n != null) e.style.background = `rgba(var(--heat), ${.04 + .3 * n / longest})`;
    return e;
  };
  fill("trips-note", !names.length && "None measured yet.");
  fill("trips", names.length && [
    make("thead", make("tr", [make("td"), ...names.map(name => heading(name, "col"))])),
    make("tbody", names.map(from => make("tr", [heading(from, "row"), ...names.map(to => cell(matrix[from]?.[to]))]))),
  ]);
}

// The fullness from which a namespace that rejects writes is flagged, as in the Prometheus alert.
const FULLNESS_MAX = .8;
function showNamespaces(namespaces) {
  fill("namespaces", namespaces.map(ns => {
    const reads = ns.hits + ns.misses;
    const fullness = percent(100 * Math.min(1, ns.fullness));
    return row("namespaces", [
      ns.name, ns.kind, count(ns.hits), count(ns.misses), reads ? percent(100 * ns.hits / reads) : "–",
      ns.kind === "evictable" ? count(ns.evictions) : "–", ns.bytes == null ? "–" : size(ns.bytes),
      ns.rejects_when_full && ns.fullness > FULLNESS_MAX ? tag(fullness, "warn") : fullness,
    ]);
  }));
}

const noReport = () => item(tag("unknown"), "", "The daemon did not return this report.");
const concernItems = report => report.concerns.map(text => item(tag("warning", "warn"), "", text));
function showReplication(r) {
  if (!r) return fill("replication", noReport());
  const differing = total(r.divergence, slot => slot.keys), missing = r.under_replicated_keys, copies = r.copies, reads = copies.hits + copies.misses;
  const isAgeUnknown = copies.streams.some(s => s.age_ms == null);
  const age = isAgeUnknown ? "some are of unknown age" : `at most ${ms(Math.max(...copies.streams.map(s => s.age_ms)))} ms old`;
  fill("replication", [
    ...concernItems(r),
    item(missing ? tag("too few", "warn") : tag("ok", "good"), "Replicas", plural(missing, "under-replicated key")),
    item(differing ? tag("diverged", "warn") : tag("ok", "good"), "Anti-entropy", plural(differing, "key") + " differed in the last comparison"),
    item(isAgeUnknown ? tag("degraded", "warn") : tag("ok", "good"), "Read copies",
      join(plural(copies.entries, "key"), size(copies.bytes), reads && percent(100 * copies.hits / reads) + " hits", copies.streams.length && age)),
  ]);
}
function showStrong(r) {
  if (!r) return fill("strong", noReport());
  const o = r.operations, fast = o.warm + o.granted, writes = fast + o.prepared + o.owner, blockers = r.forgetting_waits_for;
  const failed = o.nothing_happened + o.outcome_unknown, uncopied = r.moves && Math.max(0, r.moves.keys_listed - r.moves.keys_certified);
  fill("strong", [
    ...concernItems(r),
    item(tag("since start"), "Operations", join(plural(o.read, "read"), plural(writes, "write"),
      writes && percent(100 * fast / writes) + " of writes in one round trip", o.owner && count(o.owner) + " forwarded to the slot's owner")),
    item(tag("since start", o.outcome_unknown ? "warn" : ""), "Failures",
      failed ? join(count(o.nothing_happened) + " rejected (503)", count(o.outcome_unknown) + " with unknown outcome (504)") : "none"),
    item(r.slots_joint ? tag("moving", "warn") : tag("stable", "good"), "Slots",
      join(count(r.slots_owned) + " owned here", count(r.slots_joint) + " moving", uncopied && plural(uncopied, "key") + " left to copy")),
    item(blockers.length ? tag("blocked", "warn") : tag("ok", "good"), "Cleanup",
      join(plural(r.dead_keys, "deleted key") + " to remove", blockers.length && "waiting for " + blockers.map(b => `${b.region} (${b.node})`).join(", "))),
  ]);
}

// A daemon can have thousands of sites. Failing and busy ones are shown first.
const SITE_ROWS_MAX = 10, SITE_CARDS_MAX = 20;
// The share of 5xx responses from which a site counts as failing, as in the Prometheus alert.
const ERROR_SHARE_MAX = .05;
const severity = level => ["bad", "warn", "", "good"].indexOf(level);
// Adds each site's state and its figures of the last minute.
function rankSites(report) {
  const points = Math.round(60 / report.point_seconds);
  return report.origins.map(site => {
    const sum = name => total(site.hour[name].slice(-points)), seconds = site.hour.requests.slice(-points).length * report.point_seconds;
    const perSecond = name => seconds ? sum(name) / seconds : null, up = site.upstreams.filter(u => u.is_up).length, errors = sum("errors");
    const [state, level, problem] = site.maintenance ? ["maintenance", "warn"]
      : site.upstreams.length && !up ? ["down", "bad", "has no upstream that is up"]
      : errors > ERROR_SHARE_MAX * sum("requests") ? ["errors", "warn", `responded with 5xx to ${percent(100 * errors / sum("requests"))} of the last minute's requests`]
      : up < site.upstreams.length ? ["degraded", "warn", "has an upstream that is down"]
      : ["up", "good"];
    const hitRatio = sum("askable") ? 100 * sum("hits") / sum("askable") : null;
    return { ...site, state, level, problem, up, errors, hitRatio, perSecond, requests: perSecond("requests") };
  }).sort((a, b) => severity(a.level) - severity(b.level) || b.requests - a.requests);
}
function siteCard(site, step, range) {
  const hour = site.hour, end = Date.now() / 1000, rates = name => hour[name].map(n => n / step);
  const chart = (title, unit, values, current, colour = colourOf(0)) => {
    const points = values.map((value, i) => [end - (values.length - 1 - i) * step, value]);
    return lineChart({ title, unit, current, lines: [{ colour, points }] }, end, range);
  };
  const upstream = u => item(u.is_up ? tag("up", "good") : tag("down", "bad"), u.upstream,
    u.is_up ? join(ms(u.latency_ms) + " ms", count(u.in_flight) + " in flight") : u.reason ?? "");
  return make("section", [
    make("h2", [tag(site.state, site.level), site.name, make("span", site.hosts.map(host => host === "*" ? "any host" : host).join(", "), "soft")]),
    make("ul", site.upstreams.map(upstream)),
    make("div", [
      chart("Requests/s", UNITS.rate, rates("requests"), site.requests),
      chart("Hit ratio", UNITS.percent, hour.askable.map((n, i) => n ? 100 * hour.hits[i] / n : null), site.hitRatio),
      chart("5xx errors/s", UNITS.rate, rates("errors"), site.perSecond("errors"), "#d0453f"),
      chart("Bytes sent/s", UNITS.bytes, rates("bytes"), site.perSecond("bytes")),
      chart("Upstreams up", UNITS.count, hour.upstreams_up, site.up),
    ], "charts"),
  ]);
}
function showSites({ cache, point_seconds: step }, sites, range) {
  fill("site-rows", sites.slice(0, SITE_ROWS_MAX).map(site => row("site-rows", [
    site.name, tag(site.state, site.level), `${site.up} of ${site.upstreams.length}`,
    site.requests == null ? "–" : rate(site.requests), site.hitRatio == null ? "–" : percent(site.hitRatio), count(site.errors),
  ])));
  fill("site-rows-note", !sites.length ? "No site is configured." : sites.length > SITE_ROWS_MAX && `${count(sites.length - SITE_ROWS_MAX)} more under Sites.`);
  fill("cache", [
    figure("Sites", count(sites.length)),
    figure("Cached responses", count(cache.objects)),
    figure("Memory", size(cache.memory_bytes), "of " + size(cache.memory_bytes_max)),
    cache.disk && figure("Disk", size(cache.disk.bytes), cache.disk.is_given_up ? "writes are failing" : "of " + size(cache.disk.bytes_max)),
    figure("Evictions", count(cache.evictions.for_room), "for lack of memory"),
  ]);
  const filter = at("site-filter").value.trim().toLowerCase();
  const matches = sites.filter(site => [site.name, ...site.hosts].some(text => text.toLowerCase().includes(filter))), shown = matches.slice(0, SITE_CARDS_MAX);
  at("site-search").hidden = sites.length < 2 && !filter;
  fill("site-cards-note", shown.length < sites.length && `Showing ${shown.length} of ${plural(sites.length, "site")}.`);
  fill("site-cards", shown.map(site => siteCard(site, step, range)));
}
