// The two kinds of dialog for a change: one that shows the coordinator's plan first, and one that does not.

import { h, button, replace } from "./dom.js";
import { ApiError } from "./api.js";
import { Dialog } from "./dialog.js";
import { textField } from "./fields.js";
import { escapeInvisible } from "./invisible.js";
import { warnings } from "./outcome.js";

const REQUESTER_KEY = "rsc-requested-by";
/** The coordinator refuses a confirmation with these codes if its plan no longer holds. */
const OUTDATED = ["PLAN_OUTDATED", "GROUP_NOT_WAITING", "ACTIVE_MIGRATION_EXISTS"];
const NEEDS_REASON = "This change loses messages. Enter a reason to confirm it.";
const NOT_LIMITED = "The coordinator that answered does not limit the change to this plan.";

/**
 * Returns the user's login, or else the name that was last entered for the audit log.
 * @param {Api.SessionResponse} session
 */
export function requester(session) {
  return session.user || sessionStorage.getItem(REQUESTER_KEY) || "";
}

/** @param {Api.SessionResponse} session */
function auditFields(session) {
  const name = textField("Requested by", requester(session), { required: true, maxlength: 200 });
  const reason = textField("Reason", "", { maxlength: 1000 }, "Required only if messages are lost.");
  const body = () => {
    const requestedBy = name.input.value.trim();
    sessionStorage.setItem(REQUESTER_KEY, requestedBy);
    return { requestedBy, reason: reason.input.value.trim() || null };
  };
  return { elements: [name.element, reason.element], body, reason: reason.input };
}

/**
 * Creates a field in which the user must type `name`.
 * @param {string} kind
 * @param {string} name
 */
export function typedNameField(kind, name) {
  const label = [`Type the ${kind} name, `, h("bdi", {}, name)];
  const field = textField(label, "", { required: true, spellcheck: "false" });
  field.input.addEventListener("input", () => {
    // Compare escaped names, because invisible characters cannot be typed.
    const matches = escapeInvisible(field.input.value) === escapeInvisible(name);
    field.input.setCustomValidity(matches ? "" : `The name does not match the ${kind}.`);
  });
  return field;
}

/**
 * @template Result
 * @typedef {object} Change
 * @property {Content} title
 * @property {Content} text
 * @property {Field[]} [fields]
 * @property {string} action The text of the button that makes the change.
 * @property {(body: object) => Promise<Result>} send Sends the request, with `body` after its own fields.
 * @property {(result: Result) => Content} report Says what was done.
 * @property {(result: Result) => string} [nextUrl] Where the user goes afterwards.
 */

/** @typedef {{warnings?: string[]}} Warned */

/**
 * @template {object} Result
 * @param {Dialog} dialog
 * @param {ChangeContext} context
 * @param {Change<Result & Warned>} change
 * @param {object} body
 */
async function save(dialog, { onDone }, { send, report, nextUrl }, body) {
  const { result, wasOpen } = await dialog.save(
    () => send(body),
    (result) => [h("div", {}, report(result)), warnings(result)],
  );
  if (nextUrl && wasOpen) location.hash = nextUrl(result);
  else onDone();
}

/**
 * Opens the dialog for a change whose form shows all that it does, so that there is no plan to read.
 * @template {object} Result
 * @param {ChangeContext} context
 * @param {Change<Result>} change
 */
export function confirmChange(context, change) {
  const { title, text, fields = [], action } = change;
  const audit = auditFields(context.session);
  const content = [h("p", {}, text), fields.map((field) => field.element), audit.elements];
  /** @type {Dialog} */
  const dialog = new Dialog(title, content, {
    text: action,
    run: () => save(dialog, context, change, audit.body()),
  });
}

/**
 * @template Plan
 * @typedef {object} Planning
 * @property {(body: object) => Promise<Plan>} plan Like `send`. `body` asks for a dry run.
 * @property {(plan: Plan) => Content} show
 * @property {(plan: Plan) => boolean} [canConfirm] False for a plan that is empty or would be rejected.
 * @property {(plan: Plan) => boolean} [destroys] Whether messages are lost, which makes the button red, and needs a
 *   reason.
 * @property {boolean} [isExact] Whether the request names all that it changes, so that it needs no limit.
 */

/**
 * Opens a dialog that shows the coordinator's plan, and then sends the change with the plan's `confirmWith`.
 * @template {{confirmWith?: Maybe<object>} & Warned} Plan
 * @template {object} Result
 * @param {ChangeContext} context
 * @param {Change<Result> & Planning<Plan>} change
 */
export function confirmPlan(context, change) {
  const { title, text, fields = [], action, canConfirm = () => true, destroys = () => false } = change;
  const audit = auditFields(context.session);
  const planBox = h("div", { class: "plan", "aria-live": "polite" });
  // It appears beside the other buttons, and takes the place of none.
  const confirmSlot = h("span");
  const reasonNote = h("p", { class: "warning", hidden: true }, NEEDS_REASON);
  let edits = 0;

  /** Keeps a red button disabled while there is no reason. */
  function checkReason() {
    const redButton = confirmSlot.querySelector("button.danger");
    const lacksReason = redButton !== null && !audit.reason.value.trim();
    redButton?.toggleAttribute("disabled", lacksReason);
    reasonNote.hidden = !lacksReason;
  }

  function forgetPlan() {
    edits += 1;
    replace(planBox);
    replace(confirmSlot);
    checkReason();
  }

  async function showPlan() {
    forgetPlan();
    const plannedEdits = edits;
    const plan = await change.plan({ ...audit.body(), dryRun: true });
    if (plannedEdits !== edits) return;
    replace(planBox, change.show(plan), warnings(plan));
    if (canConfirm(plan)) {
      if (!plan.confirmWith && !change.isExact) planBox.append(h("p", { class: "muted" }, NOT_LIMITED));
      const onClick = (/** @type {Event} */ event) => {
        // The second click of a double click was not meant for a plan that has just appeared.
        if (!(event instanceof MouseEvent && event.detail > 1)) dialog.run(() => confirm(plan));
      };
      replace(confirmSlot, button(action, onClick, { class: destroys(plan) ? "danger" : "main" }));
      checkReason();
    }
    dialog.buttons.scrollIntoView({ block: "nearest" });
  }

  /** @param {Plan} plan */
  async function confirm(plan) {
    try {
      await save(dialog, context, change, { ...audit.body(), ...plan.confirmWith });
    } catch (error) {
      if (!(error instanceof ApiError) || !dialog.element.open) throw error;
      if (error.inDoubt) forgetPlan();
      if (!OUTDATED.includes(error.code)) throw error;
      dialog.mainButton.focus();
      await showPlan();
      const refusal = `Refused: ${error.message}.`;
      planBox.prepend(h("p", { class: "error", role: "alert" }, refusal));
    }
  }

  const content = [
    h("p", {}, text),
    fields.map((field) => field.element),
    audit.elements,
    planBox,
    reasonNote,
  ];
  /** @type {Dialog} */
  const dialog = new Dialog(title, content, { text: "Show plan", run: showPlan });
  dialog.mainButton.classList.remove("main");
  dialog.buttons.prepend(confirmSlot);
  for (const { input } of fields) input.addEventListener("input", forgetPlan);
  audit.reason.addEventListener("input", checkReason);
}
