// Polls the daemon and drives the page: the banner, navigation, the time range and the token form.
// The newest reports. `status` is unset while the page is locked, and the others while they are unavailable.
let latest = {};
let token = sessionStorage.getItem("token"), chosenRange = Number(sessionStorage.getItem("range")) || HOUR;
let updatedAt = null, isSurveying = false, isStale = false, timer;

function showBanner(state, level, sentence) {
  // Screen readers announce every change of these two.
  if (at("state").textContent !== state) at("state").textContent = state;
  if (at("health").textContent !== sentence + ".") at("health").textContent = sentence + ".";
  at("state").className = "tag " + level;
  Object.assign(at("health"), { hidden: !sentence, className: level });
  document.body.classList.toggle("healthy", level === "good");
  document.title = (level === "good" ? "" : `(${state}) `) + (latest.status ? latest.status.region + " – " : "") + "Isochrone";
}
// This daemon's own problem comes first, since it matches `isochrone status`. Sites and other members follow, the worst first.
function showHealth(status, sites, members) {
  const own = status.health ?? { level: status.ready ? "good" : "bad", sentence: "" };
  const others = [
    ...sites.filter(site => site.problem).map(site => ({ level: site.level, sentence: `site "${site.name}" ${site.problem}` })),
    ...members.filter(m => ["bad", "warn"].includes(m.level)).map(m => ({ level: m.level, sentence: `member in ${m.region}: ${m.note || m.state}` })),
    latest.sites?.cache.disk?.is_given_up && { level: "warn", sentence: "writes to the disk cache are failing" },
    latest.replication?.under_replicated_keys && { level: "warn", sentence: plural(latest.replication.under_replicated_keys, "under-replicated key") },
  ].filter(Boolean).sort((a, b) => severity(a.level) - severity(b.level));
  const good = { level: "good", sentence: members.length > 1 ? `all ${members.length} members are reachable` : "this daemon is ready" };
  const { level, sentence } = own.level !== "good" ? own : others[0] ?? good;
  showBanner(status.ready ? { good: "healthy", warn: "warning", bad: "degraded" }[level] : "not ready", level, sentence);
}
// Shows the view that the URL's fragment names.
function showView() {
  const links = [...document.querySelectorAll("nav a")];
  const current = links.find(link => link.hash === location.hash && (link.hash !== "#sites" || latest.sites)) ?? links[0];
  for (const link of links) link.setAttribute("aria-current", link === current ? "page" : "false");
  for (const view of document.querySelectorAll(".view")) view.hidden = "#" + view.dataset.view !== current.hash;
  at("ranges").hidden = current.hash === "#cluster";
}
// Offers a range only if it has data that the next shorter one lacks. Returns the range to draw, in seconds.
function showRanges() {
  const { survey, sites } = latest, buttons = [...at("ranges").children], secondsOf = button => Number(button.dataset.seconds);
  const ofDaemons = survey ? [...daemons.values()].map(d => survey.now - Math.min(...d.points.keys())) : [];
  const history = Math.max(0, ...ofDaemons, ...sites?.origins.map(site => site.hour.requests.length * sites.point_seconds) ?? []);
  buttons.forEach((button, i) => { button.hidden = i > 0 && history <= secondsOf(buttons[i - 1]); });
  const current = buttons.findLast(button => !button.hidden && secondsOf(button) <= chosenRange) ?? buttons[0];
  for (const button of buttons) button.setAttribute("aria-pressed", button === current);
  return secondsOf(current);
}
function render() {
  const { status, survey } = latest;
  for (const [name, isSet] of Object.entries({ empty: !status, stale: isStale, "no-survey": !survey, "no-proxy": !latest.sites })) {
    document.body.classList.toggle(name, isSet);
  }
  showView();
  if (!status) return;
  const range = showRanges(), sites = latest.sites ? rankSites(latest.sites) : [];
  const members = status.members.map(memberState).sort((a, b) => severity(a.level) - severity(b.level));
  if (!isStale) showHealth(status, sites, members);
  showStatus(status);
  showMembers(members, status);
  showReplication(latest.replication);
  showStrong(latest.strong);
  showNamespaces(latest.usage?.namespaces ?? []);
  if (latest.placement) showPlacement(latest.placement);
  if (latest.sites) showSites(latest.sites, sites, range);
  if (survey) showSurvey(survey, status, range);
}

function get(path, timeoutMs = 5000) {
  return fetch("/v1/admin/" + path, { headers: token ? { Authorization: "Bearer " + token } : {}, cache: "no-store", signal: AbortSignal.timeout(timeoutMs) });
}
const getOptional = (path, timeoutMs) => get(path, timeoutMs).then(response => response.ok ? response.json() : null).catch(() => null);
// The survey waits for remote daemons, so the rest of the page does not wait for it.
async function refreshSurvey() {
  if (isSurveying) return;
  isSurveying = true;
  const since = knownUntil();
  latest.survey = await getOptional("daemons?since=" + since, 25000);
  isSurveying = false;
  if (latest.survey) mergeSurvey(latest.survey, since);
  render();
}
async function refresh() {
  const response = await get("status"), isLocked = response.status === 401 || response.status === 403;
  at("login").hidden = !isLocked;
  if (isLocked) {
    latest = {};
    return showBanner("locked", "warn", token ? "this token is unknown, or has neither the monitor nor the admin right" : "");
  }
  if (!response.ok) {
    isStale = true;
    return showBanner("error " + response.status, "bad", (await response.json()).detail);
  }
  refreshSurvey();
  const reports = ["replication", "strong", "sites", "namespaces", "placement"].map(path => getOptional(path));
  const [status, replication, strong, sites, usage, placement] = await Promise.all([response.json(), ...reports]);
  Object.assign(latest, { status, replication, strong, sites, usage, placement });
  isStale = false;
  updatedAt = new Date().toLocaleTimeString();
  at("seen").textContent = `Last update ${updatedAt}.`;
}
async function poll() {
  await refresh().catch(() => {
    isStale = true;
    const age = updatedAt ? `, so the figures below are from ${updatedAt}` : "";
    showBanner("no response", "bad", `this daemon does not respond${age}. Check that it is running, or open another daemon's page`);
  });
  clearTimeout(timer);
  timer = setTimeout(poll, document.hidden ? 15000 : 2000);
  render();
}

at("token").addEventListener("submit", event => {
  event.preventDefault();
  // A character that is invalid in a header would make every request fail before it is sent.
  token = at("secret").value.replace(/[^ -~]/g, "").trim();
  sessionStorage.setItem("token", token);
  at("secret").value = "";
  poll();
});
at("ranges").addEventListener("click", ({ target }) => {
  if (!target.dataset.seconds) return;
  chosenRange = Number(target.dataset.seconds);
  sessionStorage.setItem("range", chosenRange);
  render();
});
at("site-filter").addEventListener("input", render);
at("mapped").addEventListener("change", render);
addEventListener("hashchange", showView);
poll();
