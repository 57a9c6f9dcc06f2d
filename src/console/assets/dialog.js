// Modal form dialogs. The native `<dialog>` element handles focus trapping and Escape.

import { h, button, replace } from "./dom.js";
import { parseDuration } from "./format.js";

let lastId = 0;

/** Creates a labelled form field. */
export function field(label, createInput, hint) {
  const id = `field-${(lastId += 1)}`;
  const input = createInput(id);
  return {
    input,
    element: h(
      "div",
      { class: "field" },
      h("label", { for: id }, label),
      input,
      hint ? h("small", {}, hint) : null,
    ),
  };
}

export function textField(label, value, properties, hint) {
  return field(
    label,
    (id) => h("input", { id, type: "text", value, autocomplete: "off", ...properties }),
    hint,
  );
}

/** Creates a field for a duration such as `5m`, or a number of `unitMs`. `value` returns milliseconds. */
export function durationField(label, ms, unitMs, hint) {
  const shown = ms === null || ms === undefined ? "" : String(ms / unitMs);
  const { input, element } = textField(label, shown, {}, `Or a duration such as 5m. ${hint}`);
  const value = () => {
    const text = input.value.trim();
    if (!text) return null;
    const result = Number(text) >= 0 ? Math.round(text * unitMs) : parseDuration(text);
    if (!Number.isFinite(result)) throw new Error(`${label}: expected a number, or a duration such as 5m.`);
    return result;
  };
  return { input, element, value };
}

/** Creates a field for a position in a stream. `value` converts an age; the API checks any other text. */
export function positionField(label, properties, hint = "") {
  const forms = "earliest, latest, an age such as 5m, a time such as 2026-01-31T12:00:00Z, or an entry ID.";
  const { input, element } = textField(label, "", { spellcheck: "false", ...properties }, `${forms} ${hint}`);
  let position = input.value || null;
  // An age is converted only once, so that a change has the position that its preview had.
  input.addEventListener("input", () => {
    const text = input.value.trim();
    const ageMs = parseDuration(text);
    position = ageMs === null ? text || null : new Date(Math.max(0, Date.now() - ageMs)).toISOString();
  });
  return { input, element, value: () => position };
}

export function checkField(label) {
  const id = `field-${(lastId += 1)}`;
  const input = h("input", { id, type: "checkbox" });
  return { input, element: h("div", { class: "field check" }, input, h("label", { for: id }, label)) };
}

export class Dialog {
  /** Opens the dialog with a button for each `{text, danger, run}`. Errors from `run` are shown. */
  constructor(title, content, actions) {
    const id = `dialog-${(lastId += 1)}`;
    this.opener = document.activeElement;
    this.message = h("div", { class: "dialog-message", role: "alert" });
    this.buttons = actions.map((action) => {
      const element = button(action.text, () => this.run(action, element), {
        class: action.danger ? "danger" : "main",
      });
      return element;
    });
    // A form with several fields only submits on Enter if it has a submit button.
    const submit = h("button", { type: "submit", hidden: true });
    this.element = h(
      "dialog",
      { "aria-labelledby": id },
      h(
        "form",
        { method: "dialog", novalidate: true },
        submit,
        h("h2", { id }, title),
        content,
        this.message,
        h(
          "div",
          { class: "dialog-buttons" },
          button("Cancel", () => this.close(), { class: "cancel" }),
          this.buttons,
        ),
      ),
    );
    this.element.querySelector("form").addEventListener("submit", (event) => {
      // Enter triggers the first available action.
      event.preventDefault();
      this.buttons.find((element) => !element.disabled && !element.hidden)?.click();
    });
    this.element.addEventListener("close", () => {
      this.element.remove();
      if (this.opener?.isConnected) this.opener.focus();
      else {
        // A refresh has replaced the button that opened the dialog, so look for its successor.
        const key = this.opener?.dataset.key;
        document.querySelector(key ? `[data-key="${CSS.escape(key)}"]` : "#main")?.focus();
      }
    });
    document.body.append(this.element);
    this.element.showModal();
    this.element.querySelector("input, select, textarea")?.focus();
  }

  close() {
    // Navigation may already have removed the dialog.
    if (this.element.isConnected) this.element.close();
  }

  async run(action, element) {
    this.setMessage();
    const fields = [...this.element.querySelectorAll("input, select, textarea")];
    const invalid = fields.find((item) => !item.checkValidity());
    if (invalid) {
      this.setMessage(
        h(
          "p",
          { class: "error" },
          `${this.element.querySelector(`label[for="${invalid.id}"]`)?.textContent ?? "A field"}: ${invalid.validationMessage}`,
        ),
      );
      invalid.focus();
      return;
    }
    element.disabled = true;
    element.setAttribute("aria-busy", "true");
    try {
      await action.run(this);
    } catch (error) {
      this.showError(error);
    } finally {
      element.disabled = false;
      element.removeAttribute("aria-busy");
    }
  }

  showError(error) {
    this.setMessage(
      h("p", { class: "error" }, error.message),
      error.code
        ? h(
            "p",
            { class: "muted" },
            error.code,
            error.inDoubt ? " · outcome unknown" : "",
            error.requestId ? ` · request ${error.requestId}` : "",
          )
        : null,
    );
  }

  setMessage(...content) {
    replace(this.message, content);
  }
}
