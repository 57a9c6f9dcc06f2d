// Entry point: routing, login and the connection indicator.

import { h, replace, setAttribute, setText, escapeInvisible } from "./dom.js";
import { onUnauthorized, setToken } from "./api.js";
import { duration } from "./format.js";
import { LoginPage, readSession, renderUser } from "./login.js";
import { OverviewPage } from "./overview.js";
import { GroupPage } from "./group.js";
import { StreamsPage } from "./streams.js";
import { AuditPage } from "./audit.js";
import { currentRoute } from "./urls.js";

const byId = (id) => document.getElementById(id);
const main = byId("main");
const SESSION_EXPIRED = "Your session has expired. Log in again.";

let session = null;
let page = null;
let currentHash = "";

function show(next) {
  page?.stop();
  closeDialogs();
  page = next;
  replace(main, page.element);
  showTitle();
  page.start();
  showState();
}

/** Dialogs belong to the page and the tab that opened them. */
function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.remove();
}

function showTitle() {
  document.title = `${escapeInvisible(page.title)} · rsc`;
}

function createPage(pageName) {
  if (pageName === "audit") return new AuditPage();
  if (pageName === "streams") return new StreamsPage({ session });
  return new OverviewPage({ session });
}

function route() {
  if (!session) return;
  const { segments, parameters } = currentRoute();
  const [pageName, stream, name, tab = ""] = segments;
  const isGroup = pageName === "group" && name !== undefined;
  const isSameGroup = isGroup && page?.group?.stream === stream && page.group.name === name;
  if (!isSameGroup) {
    enter(isGroup ? new GroupPage({ stream, name, session }) : createPage(pageName), pageName);
  }
  if (isGroup) {
    closeDialogs();
    page.showTab(tab, parameters);
    showTitle();
  }
}

function enter(next, pageName) {
  for (const link of document.querySelectorAll(".top nav a"))
    setAttribute(link, "aria-current", link.dataset.page === (pageName || "overview") ? "page" : null);
  const moved = currentHash !== "" && currentHash !== location.hash;
  currentHash = location.hash || "#/";
  show(next);
  // After navigation, move focus and scroll position to the top.
  if (moved) {
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
}

function logIn(reason) {
  session = null;
  setToken(null);
  byId("user").replaceChildren();
  setText(byId("live"), "");
  byId("banner").hidden = true;
  document.body.classList.add("locked");
  show(new LoginPage({ reason, onDone: startSession }));
}

async function startSession() {
  try {
    session = await readSession();
  } catch (error) {
    if (error.status === 401) return logIn("");
    if (error.status === 403) return logIn(error.message);
    replace(main, h("p", { class: "error", role: "alert" }, error.message, " Trying again."));
    setTimeout(startSession, 2_000);
    return;
  }
  document.body.classList.remove("locked");
  renderUser(byId("user"), session, () => logIn(""));
  route();
  showState();
}

function showState() {
  const element = byId("live");
  const banner = byId("banner");
  if (!session) return;
  const outage = page?.polling?.outage;
  if (!outage) {
    setAttribute(element, "data-live", "yes");
    setText(element, "live");
    banner.hidden = true;
    banner.replaceChildren();
    document.body.classList.remove("stale");
    return;
  }
  setAttribute(element, "data-live", "no");
  setText(element, "not live");
  document.body.classList.add("stale");
  if (banner.hidden) {
    banner.hidden = false;
    replace(
      banner,
      h("strong", {}, "Not live"),
      h("span", { "aria-hidden": "true", id: "banner-since" }),
      h("span", { id: "banner-why" }),
    );
  }
  setText(byId("banner-since"), ` for ${duration(Date.now() - outage.since)}, trying again.`);
  setText(byId("banner-why"), ` Data may be stale: ${outage.reason}.`);
}

onUnauthorized(() => session && logIn(SESSION_EXPIRED));
addEventListener("hashchange", route);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) page?.requestRefresh?.();
});
byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
setInterval(() => {
  showState();
  if (!document.hidden) page?.tick();
}, 1_000);
startSession();
