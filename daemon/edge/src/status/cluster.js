// The reports of all daemons, from /v1/admin/daemons: members, traffic, hot keys, certificates and the last backup.
const HOUR = 3600;
const colourOf = n => ["#2f7ed8", "#c9741a", "#8e5bd0", "#16978d", "#cf4f93", "#7d8a1c"][n] ?? `hsl(${137.5 * n} 45% 66%)`;
// By node id. A daemon that stops responding keeps its chart points.
let daemons = new Map();
const surveyed = node => latest.survey ? daemons.get(node) : undefined;
const reportOf = node => surveyed(node)?.report;
const levelOf = d => d.report ? d.report.level : d.is_older ? "" : "bad";
function stateOf(d) {
  if (!d.report) return d.is_older ? "older release" : "unreachable";
  const state = { cut_off: "partitioned", not_ready: "not ready", draining: "draining" }[d.report.brief.state];
  return state ?? { good: "healthy", warn: "warning", bad: "degraded" }[d.report.level];
}

// The time up to which the page has the points of every daemon that responds.
const knownUntil = () => Math.min(...[...daemons.values()].filter(d => d.report).map(d => d.until), daemons.size ? Number.MAX_SAFE_INTEGER : 0);
function mergeSurvey(survey, since) {
  daemons = new Map(survey.daemons.map(d => {
    const before = daemons.get(d.node), points = new Map([...before?.points ?? []].filter(([end]) => end > survey.now - HOUR));
    let until = before?.until ?? 0;
    for (const point of d.report?.hour ?? []) {
      points.set(point.at, point);
      if (since <= until) until = Math.max(until, point.at);
    }
    for (const link of d.report?.links ?? []) {
      const sent = link.sent_bytes - before?.report?.links.find(l => l.node === link.node)?.sent_bytes, took = d.report.uptime_ms - before?.report?.uptime_ms;
      if (sent >= 0 && took > 0) link.rate = 1000 * sent / took;
    }
    return [d.node, { ...d, points, until }];
  }));
}

// Combines what gossip, the member's own report and replication say about it. The worst one wins.
function memberState(member) {
  const d = surveyed(member.node), peer = latest.replication?.peers.find(p => p.node === member.node);
  const states = [
    d && { state: stateOf(d), level: levelOf(d), note: levelOf(d) !== "good" && (d.report?.sentence ?? d.error) },
    { state: member.liveness, level: { alive: "good", suspect: "warn", down: "bad" }[member.liveness] ?? "" },
    peer?.refusal && { state: "rejecting", level: "bad", note: "rejects replicated writes: " + peer.refusal },
    peer?.lapsed_since != null && { state: "needs repair", level: "bad", note: "no writes are queued for it since " + new Date(peer.lapsed_since).toLocaleString() },
    peer?.oldest_ms >= 10000 && { state: "lagging", level: "warn", note: "its oldest unreplicated write is " + time(peer.oldest_ms) + " old" },
  ];
  return { ...member, ...states.filter(Boolean).sort((a, b) => severity(a.level) - severity(b.level))[0] };
}
function memberRows(m, leader) {
  const report = reportOf(m.node), detail = text => make("small", text || "");
  const main = row("members", [
    [m.region + (m.zone ? " / " + m.zone : ""), Object.assign(detail(shortIds(m.node)), { title: m.node })],
    tag(m.state, m.level),
    [m.node === leader ? "leader" : m.voter ? "voter" : "non-voter", detail(m.me && "this daemon")],
    [m.address, detail(report?.brief.url)],
    [report?.version ?? "–", detail(report && "up " + time(report.uptime_ms))],
    m.me || m.liveness !== "alive" || m.round_trip_ms == null ? "–" : ms(m.round_trip_ms) + " ms",
    [report ? count(report.keys) : "–", detail(report && `${size(report.disk_bytes)} of ${size(report.disk_bytes_max)}`)],
    m.backlog == null ? "–" : count(m.backlog),
    String(m.capacity / 100),
  ]);
  // The banner already has this daemon's own problem.
  return m.note && !m.me ? [main, make("tr", Object.assign(make("td", shortIds(m.note)), { colSpan: main.cells.length }), "note " + m.level)] : [main];
}
function showMembers(members, status) {
  const reports = members.map(m => reportOf(m.node)).filter(Boolean), regions = new Set(members.map(m => m.region));
  const reachable = members.filter(m => m.liveness === "alive" && surveyed(m.node)?.error == null || surveyed(m.node)?.is_older);
  fill("members", members.flatMap(m => memberRows(m, status.council.leader)));
  fill("summary", [
    figure("Members reachable", `${reachable.length} of ${members.length}`, plural(regions.size, "region")),
    reports.length && figure("Requests/s", rate(total(reports, r => r.brief.requests_per_second)), "all reachable members"),
    figure("Keys", count(status.store.keys), "on this daemon"),
    figure("Replication backlog", plural(status.replication.backlog, "write"), "on this daemon"),
    figure("Uptime", time(status.uptime_ms), plural(status.incarnation, "start")),
  ]);
}

const sumOf = field => points => total(points, p => p[field]);
const worstOf = field => points => points.some(p => p[field] != null) ? Math.max(...points.map(p => p[field] ?? 0)) : null;
const ratioOf = kind => points => {
  const hits = total(points, p => p[kind + "_hits"]), all = hits + total(points, p => p[kind + "_misses"]);
  return all ? 100 * hits / all : null;
};
// A chart is a title, a unit, and a function that combines several daemons' points of one time.
const TRAFFIC_CHARTS = [["Requests/s", UNITS.rate, sumOf("requests")], ["5xx errors/s", UNITS.rate, sumOf("errors")]];
const PROXY_CHARTS = [["Proxy hit ratio", UNITS.percent, ratioOf("page")]];
const REDIS_CHARTS = [["Redis commands/s", UNITS.rate, sumOf("redis_commands")], ["Redis commands refused/s", UNITS.rate, sumOf("redis_refused")]];
const API_CHARTS = [["Latency, p50", UNITS.latency, worstOf("p50_ms")], ["Latency, p99", UNITS.latency, worstOf("p99_ms")], ["Key hit ratio", UNITS.percent, ratioOf("key")]];
function showCharts(all, { now, point_seconds: step }, range) {
  // Every daemon gets a second to finish its newest point.
  const end = Math.floor((now - 1) / step) * step, times = Array.from({ length: range / step + 1 }, (_, i) => end - range + i * step);
  const regions = [...new Set(all.map(d => d.region))];
  const chart = ([title, unit, combine]) => {
    const valueAt = (group, t) => { const points = group.map(d => d.points.get(t)).filter(Boolean); return points.length ? combine(points) : null; };
    const groups = regions.map(region => all.filter(d => d.region === region));
    const lines = groups.map((group, n) => ({ colour: colourOf(n), points: times.map(t => [t, valueAt(group, t)]) }));
    return lineChart({ title, unit, lines, current: valueAt(all, end) }, end, range);
  };
  for (const legend of document.querySelectorAll(".legend")) {
    legend.replaceChildren(...regions.map((region, n) => { const e = make("span", region); e.style.borderColor = colourOf(n); return e; }));
  }
  const hasRedis = all.some(d => [...d.points.values()].some(p => p.redis_commands || p.redis_refused));
  fill("traffic-charts", [...TRAFFIC_CHARTS, ...latest.sites ? PROXY_CHARTS : [], ...hasRedis ? REDIS_CHARTS : []].map(chart));
  fill("api-charts", API_CHARTS.map(chart));
}

const regionsOf = list => [...new Set(list.map(one => one.region))].join(", ");
function showHotKeys(all, isRedacted) {
  const samples = all.flatMap(d => (d.report?.hot_keys ?? []).map(hot => ({ ...hot, region: d.region })));
  const keys = [...new Set(samples.map(hot => hot.key))].map(key => samples.filter(hot => hot.key === key));
  const requests = same => total(same, hot => hot.reads + hot.writes);
  at("hot-table").hidden = !keys.length;
  fill("hot-note", isRedacted ? "Key names are shown only to admin tokens." : !keys.length && "No hot keys.");
  fill("hot", keys.sort((a, b) => requests(b) - requests(a)).slice(0, 10).map(same => {
    const key = same[0].key, name = Object.assign(make("code", key.length > 120 ? key.slice(0, 120) + "…" : key), { title: key });
    return row("hot", [[name, make("small", regionsOf(same))], ...["reads", "writes"].map(kind => rate(total(same, hot => hot[kind])))]);
  }));
}
function certificateItems(all, now) {
  const dated = all.flatMap(d => (d.report?.certificates ?? []).map(c => ({ ...c, region: d.region, day: new Date(1000 * c.ends).toISOString().slice(0, 10) })));
  dated.sort((a, b) => a.ends - b.ends);
  const alike = c => dated.filter(other => other.name === c.name && other.day === c.day);
  return dated.filter(c => alike(c)[0] === c).map(c => {
    const left = c.ends - now, text = left > 3 * 86400 ? plural(Math.floor(left / 86400), "day") : time(1000 * left);
    return item(left <= 0 ? tag("expired", "bad") : tag(text, now >= c.due ? "warn" : "good"), c.name, `valid until ${c.day} in ${regionsOf(alike(c))}`);
  });
}
function renewalItem(all) {
  const reports = all.map(d => d.report).filter(Boolean), inState = state => reports.filter(r => r.brief.signing === state).length;
  const fault = reports.find(r => r.renewal_fault)?.renewal_fault, signers = inState("signer"), isAtRisk = signers === 1 && all.length > 1;
  const [badge, text] = fault ? [tag("failing", "bad"), fault]
    : signers ? [tag("automatic", isAtRisk ? "warn" : "good"), `${signers} of ${all.length} members can sign` + (isAtRisk ? "; copy seal.key to a second one" : "")]
    : inState("not_delegated") ? [tag("manual"), "not delegated to the cluster"] : [tag("unknown"), "not reported by every member"];
  return item(badge, "Renewal", text);
}
function backupItem(all, now) {
  const last = all.map(d => d.report?.backup).filter(b => b?.at).sort((a, b) => b.at - a.at)[0];
  if (!last) return item(tag("none"), "Last backup", "none is recorded");
  const age = Math.max(0, now - last.at), isStale = last.stale_after > 0 && age > last.stale_after;
  const text = new Date(1000 * last.at).toLocaleString() + (last.is_partial ? ", some namespaces only" : "");
  return item(tag(time(1000 * age) + " ago", isStale ? "warn" : "good"), "Last backup", text);
}
function showSurvey(survey, status, range) {
  const all = [...daemons.values()];
  showMap(all, status);
  showCharts(all, survey, range);
  showHotKeys(all, survey.is_redacted);
  fill("certificates", [renewalItem(all), ...certificateItems(all, survey.now)]);
  fill("backup", backupItem(all, survey.now));
}
