// Asks the daemon, and keeps the sentence on top.
let token = sessionStorage.getItem("token"), answeredAt = null, isSurveying = false;

function say(word, level, sentence) {
  if (at("state").textContent !== word) Object.assign(at("state"), { textContent: word, className: "tag " + level });
  Object.assign(at("health"), { hidden: !sentence, className: level });
  if (at("health").textContent !== sentence + ".") at("health").textContent = sentence + ".";
}
// This daemon's own sentence, or where that is good, the worst of another.
function showHealth(s) {
  const own = s.health || { level: s.ready ? "good" : "bad", sentence: "" };
  const other = own.level === "good" && ["bad", "warn"].flatMap(level => [...daemons.values()].filter(d => d.node !== s.node && d.report?.level === level))[0];
  const { level, sentence } = other ? { level: other.report.level, sentence: `in ${other.region}: ${other.report.sentence}` } : own;
  const word = s.ready ? { good: "ready", warn: "needs a look", bad: "degraded" }[level] : "not ready";
  say(word, level, sentence);
  document.title = (level === "good" ? "" : `(${word}) `) + s.region + " – Isochrone";
}
const ask = (path, ms = 5000) => fetch("/v1/admin/" + path, { headers: token ? { Authorization: "Bearer " + token } : {}, cache: "no-store", signal: AbortSignal.timeout(ms) });
const optional = (path, ms) => ask(path, ms).then(answer => answer.ok ? answer.json() : null).catch(() => null);
// It waits for far daemons, so nothing else waits for it.
async function survey(status) {
  if (isSurveying) return;
  isSurveying = true;
  const since = knownUntil(), answer = await optional("daemons?since=" + since, 25000);
  isSurveying = false;
  if (answer || !daemons.size) showCluster(answer, since, status);
}
async function refresh() {
  const answer = await ask("status"), isLocked = answer.status === 401 || answer.status === 403;
  at("ask").hidden = !isLocked;
  at("main").classList.toggle("stale", !answer.ok);
  if (isLocked) { at("main").classList.add("empty"); return say("locked", "warn", token ? "this token is unknown, or lacks the right" : ""); }
  if (!answer.ok) return say("answers " + answer.status, "bad", (await answer.json()).detail);
  const status = await answer.json();
  answeredAt = new Date().toLocaleTimeString();
  showHealth(status);
  show(status);
  survey(status);
  await Promise.all([optional("replication").then(showReplication), optional("strong").then(showStrong), optional("sites").then(showSites)]);
}
async function poll() {
  await refresh().catch(() => {
    at("main").classList.add("stale");
    document.title = "(no answer) Isochrone";
    say("does not answer", "bad", `this daemon does not answer${answeredAt ? ", so the figures below are from " + answeredAt : ""}: check that it runs, or open the page of another one`);
  });
  setTimeout(poll, document.hidden ? 15000 : 2000);
}
at("token").addEventListener("submit", event => {
  event.preventDefault();
  // What cannot stand in a header would make every request fail before it is sent.
  token = at("secret").value.replace(/[^ -~]/g, "").trim();
  sessionStorage.setItem("token", token);
  at("secret").value = "";
});
poll();
