// The frame around the pages: navigation, the status stream, the stale banner and the token prompt.

import { bus } from "./bus.js";
import { askOtherTabs, follow, get, setToken, shareToken, storedToken, takeToken, tokenIn } from "./client.js";
import { configuration } from "./configuration.js";
import { h, patchPage } from "./dom.js";
import { failover } from "./failover.js";
import { clock } from "./format.js";
import { networks } from "./networks.js";
import { node } from "./node.js";
import { overview } from "./overview.js";
import { job, queues } from "./queues.js";
import { registry } from "./registry.js";
import { resource, resources } from "./resources.js";
import { services } from "./services.js";
import { app, href, releaseUnused, route, use } from "./state.js";
import { trace } from "./trace.js";
import { badge, empty, failure, heading } from "./widgets.js";

const PAGES = new Map(Object.entries({ overview, node, networks, resources, resource, configuration, services, failover, queues, job, bus, trace, registry }));
const SECTIONS = { overview: "Overview", node: "Nodes", networks: "Networks", resources: "Resources", configuration: "Configuration", services: "Services", queues: "Queues", bus: "Bus", registry: "Registry" };
const PARENTS = { failover: "services", job: "queues", resource: "resources", trace: "bus" };
const THEMES = ["auto", "light", "dark"];
const OTHER_TABS_MS = 300; // how long the prompt waits for another tab's token
const WRONG_TOKEN = { message: "The token was not accepted.", hint: "Without --token-file, covey web makes a new one at each start." };

function takeStatus({ status, stale }) {
  if (status) Object.assign(app, { status: status.data, via: status.node });
  if (!stale) app.freshAt = Date.now();
  app.stale = stale;
  app.version = JSON.stringify([Boolean(stale), app.status?.view.id, app.status?.nodes.map((one) => one.state)]);
  app.redraw();
}

function lose(error) {
  if (error.status === 401) return void introduce(); // the server was restarted with a new token
  takeStatus({ stale: error.message });
}

let introductions = 0;
let wasTokenRejected = false;

/** Find out what the server shows and whether it accepts the token. A rejected token is forgotten. */
async function introduce() {
  const current = ++introductions;
  try {
    Object.assign(app, { about: await get(""), locked: false });
    wasTokenRejected = false;
  } catch (error) {
    if (current !== introductions) return; // another token may have been entered meanwhile
    if (error.status !== 401) return void setTimeout(introduce, 2000);
    wasTokenRejected ||= Boolean(storedToken());
    setToken(null);
    askOtherTabs();
    await new Promise((resume) => setTimeout(resume, OTHER_TABS_MS));
    if (current === introductions) app.locked = true;
  }
  app.redraw();
}

function tokenPrompt() {
  const onsubmit = (event) => {
    event.preventDefault();
    const text = event.currentTarget.elements.token.value.trim();
    setToken(tokenIn(text) ?? text);
    event.currentTarget.reset();
    wasTokenRejected = false;
    app.redraw();
    introduce();
  };
  return h("main.prompt",
    heading("Token required", { below: "Enter the token or URL that covey web printed when it started." }),
    h("form.filters", { onsubmit }, h("input", { type: "password", name: "token", "aria-label": "Token", autofocus: true, required: true }), h("button", "Open")),
    h("div", { role: "alert" }, wasTokenRejected && failure(WRONG_TOKEN)));
}

function topBar(sections, current) {
  const theme = (document.documentElement.dataset.theme = localStorage.getItem("theme") ?? "auto");
  const nextTheme = () => (localStorage.setItem("theme", THEMES[(THEMES.indexOf(theme) + 1) % THEMES.length]), app.redraw());
  const link = (name) => h("a", { href: href(name), "aria-current": name === current && "page" }, SECTIONS[name]);
  const state = app.about.recording ? badge("recording") : app.stale ? badge("stale", "bad") : app.status ? badge("live", "good") : badge("connecting");
  return h("header.top",
    h("button.skip", { type: "button", onclick: () => document.querySelector("main").focus() }, "Skip to content"),
    h("a.brand", { href: href(sections[0]) }, h("img", { src: "static/icon.svg", alt: "" }), "covey", h("span.muted", app.status?.name)),
    h("nav", { "aria-label": "Sections" }, sections.map(link)),
    h(".session",
      h("span.muted.wide-only", app.via && `via ${app.via.name}`),
      state,
      h("button", { type: "button", onclick: nextTheme, "aria-label": `Theme: ${theme}`, title: `Theme: ${theme}` }, { auto: "◐", light: "○", dark: "●" }[theme])));
}

function staleBanner() {
  const since = app.freshAt ? `What you see may be as old as ${clock(app.freshAt)}. ` : "";
  return h("div", { role: "alert" }, app.stale && h("p.banner", h("b", "Stale data: "), `${app.stale}. ${since}This page recovers by itself.`));
}

function frame() {
  if (app.locked) return tokenPrompt();
  if (!app.about) return empty("Connecting…");
  const { recording } = app.about;
  let { page, parameters } = route();
  if (recording && page !== "trace") page = "bus";
  const section = PARENTS[page] ?? page;
  document.title = [app.stale && "Stale", SECTIONS[section], recording ?? app.status?.name, "covey"].filter(Boolean).join(" · ");
  app.hasLiveTap = false;
  const content = PAGES.get(page)?.(parameters) ?? [heading("Not found"), empty("There is no such page")];
  // A browser allows only six connections to one server, so a page has one stream, and a hidden page none.
  if (!recording && !document.hidden && !app.hasLiveTap) use("status", () => ({ stop: follow("events", takeStatus, lose) }));
  return [
    topBar(recording ? ["bus"] : Object.keys(SECTIONS), section),
    staleBanner(),
    h("main", { tabindex: -1, class: app.stale && "stale", "data-key": page }, content),
  ];
}

app.takeStatus = takeStatus;

let scheduled = false;
app.redraw = () => {
  if (scheduled) return;
  scheduled = true;
  setTimeout(() => {
    scheduled = false;
    patchPage(document.getElementById("app"), frame());
    releaseUnused();
  });
};

addEventListener("hashchange", ({ oldURL, newURL }) => {
  if (takeToken()) introduce();
  if (oldURL.split("?")[0] !== newURL.split("?")[0]) scrollTo(0, 0);
  app.redraw();
});
document.addEventListener("visibilitychange", () => {
  if (document.hidden && app.status) app.stale ??= "updates were paused while this tab was hidden";
  app.redraw();
});
addEventListener("resize", app.redraw);
addEventListener("keydown", (event) => {
  const field = document.querySelector("input[type=search]");
  if (event.key !== "/" || !field || event.target.matches("input, select")) return;
  event.preventDefault();
  field.focus();
});

takeToken();
shareToken(introduce);
introduce();
app.redraw();
