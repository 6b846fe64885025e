// Shows status.json, and reads it again every few seconds.
//
// Text from clusters is inserted as text nodes only; the Content-Security-Policy rejects anything else.
"use strict";

const SVG = "http://www.w3.org/2000/svg";
const POLL_SETTLED = 5000;
const POLL_CHANGING = 2000;
const FILTER_DELAY = 250;
const EVENTS_SHOWN = 8;
const STEPS_SHOWN = 5;
// More clusters than this are shown as a list in which only those with problems are open.
const CLUSTERS_OPEN = 3;

const byId = (id) => document.getElementById(id);

/** Creates an element. Children are elements, texts, lists of them, or empty values, which are skipped. */
function h(tag, attributes, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value !== undefined && value !== null && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

function shape(tag, attributes) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (count >= 1024 && unit + 1 < units.length) {
    count /= 1024;
    unit += 1;
  }
  return `${unit === 0 || count >= 100 ? Math.round(count) : count.toFixed(1)} ${units[unit]}`;
}

const number = (value) => value.toLocaleString("en");
const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

// The clock of the server: the one of this machine may differ.
let clockOffset = 0;

function distance(at) {
  const seconds = Math.round((Date.now() + clockOffset - at) / 1000);
  const [past, length] = [seconds >= 0, Math.abs(seconds)];
  let text;
  if (length < 5) return "now";
  if (length < 120) text = `${length} s`;
  else if (length < 7200) text = `${Math.floor(length / 60)} min`;
  else if (length < 172800) text = `${Math.floor(length / 3600)} h`;
  else text = `${Math.floor(length / 86400)} days`;
  return past ? `${text} ago` : `in ${text}`;
}

/** A moment as its distance from now, which is kept up to date. */
function moment(at) {
  const date = new Date(at);
  return h("time", { datetime: date.toISOString(), title: date.toLocaleString(), "data-at": at }, distance(at));
}

function updateTimes() {
  for (const time of document.querySelectorAll("time[data-at]")) {
    const text = distance(Number(time.dataset.at));
    if (time.textContent !== text) time.textContent = text;
  }
}

/** A table that becomes a list of labelled values on a narrow screen. Cells are texts, elements, or `{ content, tone }`. */
function table(columns, rows) {
  const name = (column) => column.replace(/^#/, "");
  const kind = (column) => (column.startsWith("#") ? "number" : undefined);
  const head = columns.map((column) => h("th", { role: "columnheader", scope: "col", class: kind(column) }, name(column)));
  const body = rows.map((row) =>
    h("tr", { role: "row" }, row.map((cell, index) => {
      const { content, tone } = cell?.content === undefined ? { content: cell } : cell;
      const missing = content === undefined || content === null || content === "";
      const classes = [kind(columns[index]), tone, missing && "empty"].filter(Boolean).join(" ");
      return h("td", { role: "cell", class: classes || undefined, "data-label": name(columns[index]) }, missing ? "–" : content);
    })),
  );
  return h("table", { role: "table" },
    h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, head)),
    h("tbody", { role: "rowgroup" }, body));
}

const ICONS = { healthy: "✓", working: "↻", warning: "!", critical: "×" };

function answers(cluster) {
  const { next, todo } = cluster;
  const shown = next.steps.slice(0, STEPS_SHOWN);
  const rest = next.steps.slice(STEPS_SHOWN);
  const step = ({ text }) => h("li", {}, text);
  return h("dl", { class: "answers" },
    h("div", {},
      h("dt", {}, "Is it healthy?"),
      h("dd", {}, h("p", {}, cluster.detail), cluster.problems.map((problem) => h("p", {}, problem)))),
    h("div", {},
      h("dt", {}, "What happens next?"),
      h("dd", {},
        h("p", {}, next.text),
        next.because && h("p", { class: "quiet" }, next.because),
        next.since && h("p", { class: "quiet" }, "Started ", moment(next.since)),
        shown.length > 0 && h("p", { class: "quiet" }, "Then:"),
        shown.length > 0 && h("ol", {}, shown.map(step)),
        rest.length > 0 && h("details", {},
          h("summary", {}, `${plural(rest.length, "more step")}`),
          h("ol", { start: STEPS_SHOWN + 1 }, rest.map(step))),
        next.then && h("p", { class: "quiet" }, next.then),
        next.losses.map((loss) => h("p", { class: "loss" }, `May be lost: ${loss}`)))),
    h("div", { class: todo.length > 0 && "act" },
      h("dt", {}, "What do I have to do?"),
      h("dd", {}, todo.length === 0
        ? h("p", {}, "Nothing")
        : todo.map(({ text, command }) => [h("p", {}, text), command && h("code", { class: "command", tabindex: 0 }, command)]))));
}

function members(cluster) {
  const onNodes = cluster.members.some((member) => member.node);
  const rows = cluster.members.map((member) => {
    const days = member.certificateDays;
    return [
      { content: [member.name, member.message && h("p", {}, member.message)] },
      member.leader ? "Leader" : member.role,
      { content: member.alarms.length > 0 ? `${member.health}, ${member.alarms.join(", ")}` : member.health,
        tone: member.alarms.length > 0 || member.health === "Unhealthy" ? "bad" : member.health === "Healthy" ? "good" : "warn" },
      member.lag === undefined ? "" : number(member.lag),
      member.dbBytes === undefined ? "" : bytes(member.dbBytes),
      member.version,
      onNodes ? member.node : member.pid && String(member.pid),
      { content: days === undefined ? "" : plural(days, "day"), tone: days < 7 ? "bad" : days < 30 ? "warn" : undefined },
    ];
  });
  const place = onNodes ? "Node" : "#PID";
  return h("section", { class: "part" },
    h("h3", {}, "Members"),
    rows.length === 0
      ? h("p", { class: "quiet" }, "There are none yet.")
      : table(["Member", "Role", "Health", "#Entries behind", "#Database", "Version", place, "#Certificate"], rows));
}

function sizes({ samples, quotaBytes }) {
  const last = samples.at(-1);
  if (!last) return h("section", { class: "part" }, h("h3", {}, "Database size"), h("p", { class: "quiet" }, "Not measured yet."));
  const [width, height] = [600, 144];
  const highest = Math.max(...samples.map(([, file]) => file), 1);
  // A quota far above the data would flatten it.
  const quota = quotaBytes && quotaBytes < highest * 2 ? quotaBytes : undefined;
  const top = Math.max(highest, quota ?? 0) * 1.1;
  const [from, to] = [samples[0][0], Math.max(last[0], samples[0][0] + 1)];
  const x = (at) => (((at - from) / (to - from)) * width).toFixed(1);
  const y = (size) => (height - (size / top) * height).toFixed(1);
  const line = (index) => {
    const points = samples.map((sample) => `${x(sample[0])},${y(sample[index])}`);
    // One sample is a level line.
    return samples.length === 1 ? `0,${y(last[index])} ${width},${y(last[index])}` : points.join(" ");
  };
  const chart = shape("svg", { class: "chart", viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none", role: "img" });
  chart.setAttribute("aria-label", `From ${bytes(samples[0][1])} to ${bytes(last[1])}, of which ${bytes(last[2])} are in use`);
  chart.append(
    shape("polygon", { class: "file", points: `0,${height} ${line(1)} ${width},${height}` }),
    shape("polyline", { class: "used", points: line(2) }));
  if (quota) chart.append(shape("line", { class: "quota", x1: 0, x2: width, y1: y(quota), y2: y(quota) }));
  const cursor = shape("line", { class: "cursor", y1: 0, y2: height, visibility: "hidden" });
  chart.append(cursor);

  const legend = h("p", { class: "legend" });
  const describe = ([at, file, used], isLast) => legend.replaceChildren(
    h("span", { class: "key" }, `File ${bytes(file)}`),
    h("span", { class: "key used" }, `In use ${bytes(used)}`),
    h("span", { class: "quiet" }, isLast ? (quotaBytes ? `Quota ${bytes(quotaBytes)}` : "") : new Date(at).toLocaleString()));
  describe(last, true);
  chart.addEventListener("pointermove", (event) => {
    const box = chart.getBoundingClientRect();
    const at = from + ((event.clientX - box.left) / box.width) * (to - from);
    const nearest = samples.reduce((best, sample) => (Math.abs(sample[0] - at) < Math.abs(best[0] - at) ? sample : best));
    cursor.setAttribute("x1", x(nearest[0]));
    cursor.setAttribute("x2", x(nearest[0]));
    cursor.setAttribute("visibility", "visible");
    describe(nearest, false);
  });
  chart.addEventListener("pointerleave", () => {
    cursor.setAttribute("visibility", "hidden");
    describe(last, true);
  });
  return h("section", { class: "part" },
    h("h3", {}, "Database size"),
    legend,
    chart,
    h("p", { class: "axis" }, moment(from), h("span", {}, "now")));
}

function prefixes(usage) {
  const { problem, largest, keys, measured, history } = usage;
  const size = (prefix) => prefix.bytes + prefix.historyBytes;
  const total = largest.reduce((sum, prefix) => sum + size(prefix), 0);
  const describe = (prefix) => `${bytes(prefix.bytes)} in ${plural(prefix.keys, "key")}`
    + (prefix.historyBytes > 0 ? `, ${bytes(prefix.historyBytes)} of history` : "");
  const bar = (share) => {
    const filled = h("span");
    filled.style.width = `${share * 100}%`;
    return h("div", { class: "bar", "aria-hidden": "true" }, filled);
  };
  return h("section", { class: "part prefixes" },
    h("h3", {}, "Largest key prefixes"),
    problem ? h("p", { class: "quiet" }, problem)
      : h("p", { class: "quiet" }, `${plural(keys, "key")}, counted `, moment(measured)),
    h("ul", {}, largest.map((prefix) => h("li", {},
      h("div", {}, h("code", {}, prefix.prefix), h("span", {}, describe(prefix))),
      bar(total === 0 ? 0 : size(prefix) / total)))),
    history && h("p", { class: "quiet" }, history));
}

function clientLoad({ measured, clients, outliers, unknown }) {
  const rows = clients.map((client) => [
    { content: [client.name, client.key && h("p", {}, "Busiest key: ", h("code", {}, client.key))] },
    `${Math.round(client.share * 100)}%`,
    number(Math.round(client.requestsPerSecond)),
    bytes(client.writtenBytesPerSecond),
    bytes(client.readBytesPerSecond),
  ]);
  return h("section", { class: "part" },
    h("h3", {}, "Busiest clients"),
    measured && h("p", { class: "quiet" }, "The last 10 to 20 seconds, measured ", moment(measured)),
    outliers.map((text) => h("p", { class: "bad" }, text)),
    rows.length > 0 && table(["Client", "#Share", "#Requests/s", "#Written/s", "#Read/s"], rows),
    unknown.map((text) => h("p", { class: "quiet" }, text)));
}

function backups(list) {
  const tones = { Failed: "bad", Completed: "good" };
  const rows = list.map((backup) => [
    { content: [backup.name, backup.message && h("p", {}, backup.message)] },
    { content: backup.phase, tone: tones[backup.phase] },
    backup.at && moment(backup.at),
    backup.sizeBytes === undefined ? "" : bytes(backup.sizeBytes),
    backup.revision === undefined ? "" : number(backup.revision),
    backup.verified && moment(backup.verified),
  ]);
  return h("section", { class: "part" },
    h("h3", {}, "Backups"),
    rows.length === 0
      ? h("p", { class: "quiet" }, "None. An EtcdBackup takes them, once or on a schedule.")
      : table(["Backup", "State", "Time", "#Size", "#Revision", "Verified"], rows));
}

/** Writes rise above the band of restorable times, and deletions hang below it. */
function timeline({ policy, problem, archived, windows, gaps, snapshots, steps, step, deletions }) {
  const head = [
    h("h3", {}, `Timeline of ${policy}`),
    problem && h("p", { class: "bad" }, problem),
    archived && h("p", { class: "quiet" }, "The last archived state is from ", moment(archived)),
  ];
  if (steps.length === 0) return h("section", { class: "part timeline" }, head, h("p", { class: "quiet" }, "Nothing can be restored yet."));
  const [width, bars, band] = [600, 56, 16];
  const [from, to] = [steps[0][0], steps.at(-1)[0] + step];
  const x = (at) => Math.min(Math.max(((at - from) / (to - from)) * width, 0), width);
  const chart = shape("svg", { class: "chart", viewBox: `0 0 ${width} ${2 * bars + band}`, preserveAspectRatio: "none", role: "img" });
  const total = (index) => steps.reduce((sum, counts) => sum + counts[index], 0);
  chart.setAttribute("aria-label", `${plural(total(1), "write")}, ${plural(total(2), "deletion")} and ${plural(gaps.length, "gap")}`);
  const time = (at) => new Date(at).toLocaleString();
  const box = (kind, start, end, y, height, text) => {
    const rect = shape("rect", { class: kind, x: x(start), width: Math.max(x(end) - x(start), 2), y, height });
    rect.append(shape("title", {}));
    rect.firstChild.textContent = text;
    chart.append(rect);
  };
  const highest = Math.max(...steps.flatMap(([, writes, deleted]) => [writes, deleted]), 1);
  // A square root keeps a deletion visible beside many writes.
  const length = (count) => Math.max(Math.sqrt(count / highest) * (bars - 4), 1);
  for (const [at, writes, deleted] of steps) {
    const end = at + step * 0.85;
    if (writes > 0) box("writes", at, end, bars - 2 - length(writes), length(writes), `${time(at)}: ${plural(writes, "write")}`);
    if (deleted > 0) box("deletions", at, end, bars + band + 2, length(deleted), `${time(at)}: ${plural(deleted, "deletion")}`);
  }
  for (const span of windows) box("window", span.from, span.to, bars, band, `${time(span.from)} to ${time(span.to)}: ${span.text}`);
  for (const span of gaps) box("gap", span.from, span.to, bars, band, `${time(span.from)} to ${time(span.to)}: ${span.text}`);
  for (const [at, name] of snapshots) if (at >= from) box("snapshot", at, at, bars, band, `Snapshot ${name}`);
  const keys = { writes: "Writes", window: "Restorable", gap: "Gap", snapshot: "Snapshot", deletions: "Deletions" };
  return h("section", { class: "part timeline" },
    head,
    h("p", { class: "legend" }, Object.entries(keys).map(([kind, text]) => h("span", { class: `key ${kind}` }, text))),
    chart,
    h("p", { class: "axis" }, moment(from), h("span", {}, "now")),
    deletions.map(({ at, keys, place, command }) => h("div", { class: "undo" },
      h("p", {}, `${plural(keys, "key")} of ${place} deleted `, moment(at), ". To undo it:"),
      h("code", { class: "command", tabindex: 0 }, command))),
    gaps.length > 0 && h("details", {},
      h("summary", {}, plural(gaps.length, "gap")),
      h("ul", {}, gaps.map((span) => h("li", {}, `${time(span.from)} to ${time(span.to)}: ${span.text}`)))));
}

function events(list) {
  const line = (event) => h("li", {}, moment(event.at),
    h("div", {}, event.warning && h("strong", { class: "warn" }, "Warning: "), event.message));
  return h("section", { class: "part events" },
    h("h3", {}, "Events"),
    list.length === 0
      ? h("p", { class: "quiet" }, "There are none.")
      : h("ul", {}, list.slice(0, EVENTS_SHOWN).map(line)),
    list.length > EVENTS_SHOWN && h("details", {},
      h("summary", {}, plural(list.length - EVENTS_SHOWN, "older event")),
      h("ul", {}, list.slice(EVENTS_SHOWN).map(line))));
}

/** Replaces the content of a part only if its data has changed, so that focus and selection survive. */
class Part {
  constructor(render) {
    this.render = render;
    this.shown = undefined;
    this.element = h("div");
  }

  update(data) {
    const text = JSON.stringify(data);
    if (text === this.shown) return;
    this.shown = text;
    const open = [...this.element.querySelectorAll("details")].map((details) => details.open);
    const fresh = this.render(data);
    fresh.querySelectorAll("details").forEach((details, index) => { details.open = open[index] ?? false; });
    this.element.replaceWith(fresh);
    this.element = fresh;
  }
}

class Cluster {
  constructor(isOpen) {
    this.icon = h("span", { class: "badge", "aria-hidden": "true" });
    this.name = h("h2");
    this.headline = h("strong");
    this.parts = {
      answers: new Part(answers),
      members: new Part(members),
      sizes: new Part(sizes),
      usage: new Part(prefixes),
      load: new Part(clientLoad),
      timelines: new Part((list) => h("div", {}, list.map(timeline))),
      backups: new Part(backups),
      events: new Part(events),
    };
    const { sizes: left, usage: right, ...others } = this.parts;
    this.element = h("details", { class: "cluster", open: isOpen },
      h("summary", {}, this.icon, h("div", { class: "verdict" }, this.name, this.headline)),
      others.answers.element,
      others.members.element,
      h("div", { class: "pair" }, left.element, right.element),
      others.load.element,
      others.timelines.element,
      others.backups.element,
      others.events.element);
  }

  update(data) {
    this.element.dataset.level = data.level;
    this.icon.textContent = ICONS[data.level];
    this.name.textContent = data.namespace ? `${data.namespace}/${data.name}` : data.name;
    this.headline.textContent = data.headline;
    const { detail, problems, next, todo } = data;
    this.parts.answers.update({ detail, problems, next, todo });
    this.parts.members.update({ members: data.members });
    for (const part of ["sizes", "usage", "load", "timelines", "backups", "events"]) this.parts[part].update(data[part]);
  }
}

const clusters = new Map();

function show(data) {
  clockOffset = data.now - Date.now();
  byId("place").textContent = data.place;
  const main = byId("clusters");
  const keys = data.clusters.map((cluster) => `${cluster.namespace ?? ""}/${cluster.name}`);
  for (const [key, cluster] of clusters) {
    if (!keys.includes(key)) {
      cluster.element.remove();
      clusters.delete(key);
    }
  }
  const total = Object.values(data.counts).reduce((sum, count) => sum + count, 0);
  byId("filter").hidden = total <= CLUSTERS_OPEN && !byId("filter").value;
  byId("omitted").hidden = data.omitted === 0;
  byId("omitted").textContent = `${plural(data.omitted, "more cluster")} can be found with the filter.`;
  const none = total > 0 ? "No cluster matches the filter." : "There is no cluster yet: apply an EtcdCluster.";
  if (keys.length === 0) main.replaceChildren(h("p", { class: "quiet" }, none));
  else if (clusters.size === 0) main.replaceChildren();
  data.clusters.forEach((cluster, index) => {
    const key = keys[index];
    if (!clusters.has(key)) {
      clusters.set(key, new Cluster(keys.length <= CLUSTERS_OPEN || cluster.level === "critical" || cluster.level === "warning"));
    }
    const { element } = clusters.get(key);
    clusters.get(key).update(cluster);
    if (main.children[index] !== element) main.insertBefore(element, main.children[index] ?? null);
  });
  summarize(data, total);
}

function summarize({ counts, clusters: [first] }, total) {
  const count = (...levels) => levels.reduce((sum, level) => sum + (counts[level] ?? 0), 0);
  const troubled = count("warning", "critical");
  const parts = [`${number(count("healthy"))} healthy`, `${number(count("working"))} changing`, `${number(troubled)} with problems`];
  const single = first ? `${first.name}: ${first.headline}` : "";
  const text = total > 1 ? `${plural(total, "cluster")}: ${parts.join(", ")}` : single;
  // Screen readers announce every change of this element. One cluster shows the same below.
  const summary = byId("summary");
  summary.classList.toggle("unseen", total <= 1);
  if (summary.textContent !== text) summary.textContent = text;
  document.title = troubled > 0 ? `! ${plural(troubled, "problem")} – Quorate` : first ? `✓ ${first.headline} – Quorate` : "Quorate";
}

let lastSuccess;
let nextPoll;

async function poll() {
  let pause = POLL_SETTLED;
  const filter = byId("filter").value;
  try {
    const url = filter ? `status.json?filter=${encodeURIComponent(filter.trim().toLowerCase())}` : "status.json";
    const response = await fetch(url, { cache: "no-store" });
    if (!response.ok) throw new Error((await response.text()).trim());
    const data = await response.json();
    // The request for the new filter takes over.
    if (filter !== byId("filter").value) return;
    show(data);
    lastSuccess = data.now;
    byId("offline").hidden = true;
    byId("freshness").replaceChildren("Updated ", moment(data.now));
    if (data.clusters.some((cluster) => cluster.level !== "healthy")) pause = POLL_CHANGING;
  } catch (error) {
    const offline = byId("offline");
    const text = `No current data: ${error.message}. ${lastSuccess ? "The page shows the last known state." : ""}`;
    if (offline.textContent !== text) offline.textContent = text;
    offline.hidden = false;
  }
  schedulePoll(pause);
}

function schedulePoll(pause) {
  clearTimeout(nextPoll);
  nextPoll = setTimeout(poll, pause);
}

byId("filter").addEventListener("input", () => schedulePoll(FILTER_DELAY));
setInterval(updateTimes, 1000);
poll();
