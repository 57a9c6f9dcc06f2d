// Renders a problem's next step, with a button or a link that the user's roles allow.

import { h, button } from "./dom.js";
import { canReadMessages, canWrite } from "./login.js";
import { groupUrl } from "./urls.js";

/** @typedef {{text: string, url: (group: GroupName) => string}} Link */
/**
 * @typedef {object} StepContext
 * @property {GroupName} group
 * @property {Api.SessionResponse} session
 * @property {(action: Api.Action) => void} [onChange] Opens a dialog. Without it, every step has a link.
 */

/** @type {Link} */
const SHARDS = { text: "Show the shards", url: (group) => groupUrl(group, "shards") };
const MEMBERS = { ...SHARDS, text: "Show the members" };
/** @type {Link} */
const RESIZE = { text: "Show the resize", url: (group) => groupUrl(group, "coordination") };
const STREAMS = { text: "Show the streams", url: () => "#/streams" };
const HEALTH = { text: "Show the health of Redis", url: () => "#/" };

/**
 * The control for each type of action. A user who may write gets the button `change`, if there is one.
 * Other users get the `link`.
 * @type {Record<Api.Action["type"], {link: Link, change?: string, command?: string, needsMessages?:
 *   boolean}>}
 */
const CONTROLS = {
  SHOW_KEYS: {
    link: { text: "Show the keys", url: (group) => groupUrl(group, "", { show: "keys" }) },
    needsMessages: true,
  },
  SHOW_MEMBERS: { link: MEMBERS },
  SHOW_LAG: { link: SHARDS },
  SHOW_DEAD_LETTERS: {
    link: { text: "Show the dead letters", url: (group) => groupUrl(group, "dead-letters") },
  },
  SHOW_RESIZE: { link: RESIZE },
  ROLL_BACK: { link: RESIZE },
  SHOW_HEALTH: { link: HEALTH },
  RUN_DOCTOR: { link: HEALTH, command: "rsc doctor" },
  RESUME: { change: "Resume the group", link: SHARDS },
  SEEK: { change: "Plan the seek", link: SHARDS },
  CANCEL_SEEK: { change: "Cancel the seek", link: SHARDS },
  REPAIR_SHARDS: { change: "Repair shards", link: SHARDS },
  SET_RETENTION: { link: STREAMS },
  RESIZE: { change: "Plan the resize", link: STREAMS },
  EVICT: { change: "Evict the member", link: MEMBERS },
  REMOVE_FROM_REDIS: { change: "Remove that group", link: STREAMS },
};

/**
 * @param {Maybe<Api.NextStep>} step
 * @param {StepContext} context
 */
export function nextStep(step, context) {
  if (!step) return null;
  return h("p", { class: "next-step" }, h("span", {}, `${step.text}.`), control(step.action, context));
}

/**
 * @param {Api.Action} action
 * @param {StepContext} context
 */
function control(action, { group, session, onChange }) {
  const { change, link, command, needsMessages } = CONTROLS[action.type] ?? CONTROLS.SHOW_LAG;
  const anchor = (/** @type {Link} */ { text, url }) => h("a", { href: url(group) }, text);
  if (change && !canWrite(session)) return [anchor(link), h("small", {}, "Changes need the WRITE role.")];
  if (change && onChange)
    return button(change, () => onChange(action), { class: "small", "data-key": action.type });
  if (needsMessages && !canReadMessages(session))
    return [anchor(SHARDS), h("small", {}, "Keys need the MESSAGES role.")];
  return [anchor(link), command ? h("small", {}, "For a full check, run ", h("code", {}, command)) : null];
}
