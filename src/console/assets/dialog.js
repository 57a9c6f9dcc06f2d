// Modal form dialogs. The native `<dialog>` element handles focus trapping and Escape.

import { h, button, byId, errorLine, replace } from "./dom.js";
import { ApiError } from "./api.js";
import { clearOutcome, outcomeReporter } from "./outcome.js";

/**
 * Renders an error, with what support needs to find the request.
 * @param {unknown} error
 */
export function describeError(error) {
  if (!(error instanceof ApiError)) return errorLine(error);
  const details = [
    error.code,
    error.inDoubt && "outcome unknown",
    error.requestId && `request ${error.requestId}`,
  ];
  return [errorLine(error), h("p", { class: "muted" }, details.filter(Boolean).join(" · "))];
}

export class Dialog {
  #isBusy = false;
  #isSaving = false;
  #showOutcome = outcomeReporter();

  /**
   * Opens the dialog. Enter and the last button run `main`, and nothing else.
   * @param {Content} title
   * @param {Content} content
   * @param {{text: string, run: () => Promise<void>}} main
   */
  constructor(title, content, main) {
    this.heading = h("h2", { id: "dialog-title" }, title);
    this.message = h("div", { class: "dialog-message", role: "alert" });
    this.cancelButton = button("Cancel", () => this.element.close(), { class: "cancel" });
    this.mainButton = h("button", { type: "submit", class: "main" }, main.text);
    this.buttons = h("div", { class: "dialog-buttons" }, this.cancelButton, this.mainButton);
    const submit = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.run(main.run);
    };
    this.form = h(
      "form",
      { novalidate: true, on: { submit } },
      this.heading,
      content,
      this.message,
      this.buttons,
    );
    const opener = document.activeElement;
    /** @type {Handlers} */
    const on = {
      // A change cannot be called back. The browser still closes the dialog at a second Escape.
      cancel: (event) => this.#isSaving && event.preventDefault(),
      close: () => {
        this.element.remove();
        if (!opener?.isConnected) byId("main").focus({ preventScroll: true });
        if (this.#isSaving) this.#report(h("p", {}, "The change has been sent. Waiting for its outcome…"));
      },
    };
    this.element = h("dialog", { "aria-labelledby": this.heading.id, on }, this.form);
    clearOutcome();
    document.body.append(this.element);
    this.element.showModal();
    this.#inputs[0]?.focus();
  }

  get #inputs() {
    return [...this.form.elements].filter(
      (element) => element instanceof HTMLInputElement || element instanceof HTMLSelectElement,
    );
  }

  /**
   * Runs one action at a time, if the fields are valid, and shows its error.
   * @param {() => Promise<void>} action
   */
  async run(action) {
    if (this.#isBusy) return;
    const invalid = this.#inputs.find((input) => !input.checkValidity());
    if (invalid) {
      replace(this.message, errorLine(`${invalid.labels?.[0]?.textContent}: ${invalid.validationMessage}`));
      invalid.focus();
      return;
    }
    replace(this.message);
    this.#isBusy = true;
    this.buttons.setAttribute("aria-busy", "true");
    try {
      await action();
    } catch (error) {
      replace(this.message, describeError(error));
    }
    this.#isBusy = false;
    this.buttons.removeAttribute("aria-busy");
  }

  /**
   * Sends a change. The user learns its outcome even after leaving the dialog or the page.
   * @template Result
   * @param {() => Promise<Result>} send
   * @param {(result: Result) => Content} describe
   * @returns {Promise<{result: Result, wasOpen: boolean}>} Rejects if `send` does.
   */
  async save(send, describe) {
    this.#isSaving = this.cancelButton.disabled = true;
    try {
      const result = await send();
      const wasOpen = this.element.open;
      this.element.close();
      this.#report(describe(result));
      return { result, wasOpen };
    } catch (error) {
      if (!this.element.open) this.#report(describeError(error));
      throw error;
    } finally {
      this.#isSaving = this.cancelButton.disabled = false;
    }
  }

  /** @param {Content} content */
  #report(content) {
    const title = [...this.heading.childNodes].map((node) => node.cloneNode(true));
    this.#showOutcome(title, content);
  }
}
