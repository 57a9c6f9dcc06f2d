// A text field for a key or an error that may be impossible to type.

import { h } from "./dom.js";
import { escapeCharacter, splitInvisible } from "./invisible.js";
import { textOf } from "./values.js";

/**
 * A text field cannot hold binary data or a line break. It shows such a value in a readable form, and
 * returns the value itself until the user edits the text.
 * @template {Api.FieldText} Value
 */
export class FilterInput {
  /** @type {Value | string} */
  #value = "";
  #shown = "";

  /**
   * @param {string} id
   * @param {string} placeholder
   */
  constructor(id, placeholder) {
    this.input = h("input", { id, type: "text", placeholder, autocomplete: "off", spellcheck: "false" });
  }

  get value() {
    return this.input.value === this.#shown ? this.#value : this.input.value;
  }

  set value(value) {
    this.#value = value;
    this.#shown = splitInvisible(textOf(value), { isOneLine: true })
      .map(({ text, isVisible }) => (isVisible ? text : escapeCharacter(text)))
      .join("");
    this.input.value = this.#shown;
  }
}
