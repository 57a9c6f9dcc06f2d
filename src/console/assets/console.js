// Entry point: routing, login and the connection indicator.

import { h, byId, messageOf, replace, setAttribute, setText } from "./dom.js";
import { ApiError, onUnauthorized, setToken } from "./api.js";
import { AuditPage } from "./audit.js";
import { duration } from "./format.js";
import { GroupPage } from "./group.js";
import { escapeInvisible } from "./invisible.js";
import { showsOldView } from "./live.js";
import { LoginPage, readSession, renderUser, revokeToken } from "./login.js";
import { dropOutcomes } from "./outcome.js";
import { OverviewPage } from "./overview.js";
import { StreamsPage } from "./streams.js";
import { tick } from "./times.js";
import { update } from "./update.js";
import { currentRoute } from "./urls.js";
import { copySelectedValue } from "./values.js";

const main = byId("main");
const SESSION_EXPIRED = "Your session has expired. Log in again.";

/** @type {Api.SessionResponse | null} */
let session = null;
/** @type {Page | null} */
let page = null;
let currentHash = "";

/** @param {Page} next */
function show(next) {
  page?.stop();
  closeDialogs();
  page = next;
  replace(main, page.element);
  showTitle(page);
  page.start();
  showState();
}

/** Dialogs belong to the page and the tab that opened them. */
function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** @param {Page} page */
function showTitle({ title }) {
  document.title = `${escapeInvisible(title)} · rsc`;
}

function route() {
  if (!session) return;
  const { segments, parameters } = currentRoute();
  const [pageName = "", stream, name, tab = ""] = segments;
  if (pageName === "audit") enter(new AuditPage(), pageName);
  else if (pageName === "streams") enter(new StreamsPage(session), pageName);
  else if (pageName !== "group" || stream === undefined || name === undefined)
    enter(new OverviewPage(session), "overview");
  else {
    const isShown = page instanceof GroupPage && page.group.stream === stream && page.group.name === name;
    if (!isShown) enter(new GroupPage({ stream, name }, session), pageName);
  }
  if (page instanceof GroupPage) {
    closeDialogs();
    page.tabs.show(tab, parameters);
    showTitle(page);
  }
}

/**
 * @param {Page} next
 * @param {string} pageName
 */
function enter(next, pageName) {
  for (const link of document.querySelectorAll(".top nav a"))
    setAttribute(link, "aria-current", link.getAttribute("data-page") === pageName ? "page" : null);
  const moved = currentHash !== "" && currentHash !== location.hash;
  currentHash = location.hash || "#/";
  show(next);
  // After navigation, move focus and scroll position to the top.
  if (moved) {
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
}

/** @param {string} reason */
function logIn(reason) {
  session = null;
  setToken(null);
  dropOutcomes();
  replace(byId("user"));
  setText(byId("live"), "");
  replace(byId("banner"));
  document.body.classList.add("locked");
  show(new LoginPage(reason, startSession));
}

async function logOut() {
  const revoking = revokeToken();
  logIn("");
  const failure = await revoking;
  if (failure && page instanceof LoginPage) page.showError(failure);
}

async function startSession() {
  try {
    session = await readSession();
  } catch (error) {
    if (error instanceof ApiError && error.status === 401) return logIn("");
    if (error instanceof ApiError && error.status === 403) return logIn(error.message);
    replace(main, h("p", { class: "error", role: "alert" }, messageOf(error), " Trying again."));
    setTimeout(startSession, 2_000);
    return;
  }
  document.body.classList.remove("locked");
  renderUser(byId("user"), session, logOut);
  route();
  showState();
}

function showState() {
  if (!session) return;
  const outage = page?.poller?.outage;
  const isLive = !outage && !showsOldView();
  setAttribute(byId("live"), "data-live", isLive ? "yes" : "no");
  setText(byId("live"), isLive ? "live" : "not live");
  document.body.classList.toggle("stale", Boolean(outage));
  update(
    byId("banner"),
    outage && [
      h("strong", {}, "Not live"),
      h("span", { "aria-hidden": "true" }, ` for ${duration(Date.now() - outage.since)}, trying again.`),
      h("span", {}, ` Data may be stale: ${outage.reason}.`),
    ],
  );
}

onUnauthorized(() => session && logIn(SESSION_EXPIRED));
addEventListener("hashchange", route);
document.addEventListener("copy", copySelectedValue);
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) page?.poller?.requestRefresh();
});
byId("skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
setInterval(() => {
  showState();
  if (document.hidden) return;
  tick();
  page?.tick?.();
}, 1_000);
startSession();
