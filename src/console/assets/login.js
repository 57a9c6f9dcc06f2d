// The login page and the current session.

import { h, button, errorLine, messageOf, replace } from "./dom.js";
import { get, hasToken, post, setToken } from "./api.js";
import { textField } from "./fields.js";

/** @returns {Promise<Api.SessionResponse>} */
export function readSession() {
  return get("monitoring/session", { ignoreUnauthorized: true });
}

/**
 * Revokes the token. The request has the token once this returns, so the caller may remove it at once.
 * @returns {Promise<string>} What to tell the user if that has failed, and otherwise nothing.
 */
export async function revokeToken() {
  try {
    await post("auth/logout", {}, { ignoreUnauthorized: true });
    return "";
  } catch (error) {
    return `Revoking the token failed (${messageOf(error)}). You are logged out in this tab, but a copy of the token may work until it expires.`;
  }
}

/** @param {Api.SessionResponse} session */
export function canWrite(session) {
  return session.roles.includes("WRITE") || session.roles.includes("ADMIN");
}

/** @param {Api.SessionResponse} session */
export function canReadMessages(session) {
  return session.roles.includes("MESSAGES") || session.roles.includes("ADMIN");
}

export class LoginPage {
  /**
   * @param {string} reason
   * @param {() => void} onDone
   */
  constructor(reason, onDone) {
    const name = textField("User", "", {
      required: true,
      autocomplete: "username",
      autocapitalize: "none",
      spellcheck: "false",
    });
    const password = textField("Password", "", { required: true, autocomplete: "current-password" });
    password.input.type = "password";
    const message = h("div", { role: "alert" }, reason ? h("p", { class: "error" }, reason) : null);
    const submit = h("button", { type: "submit", class: "main" }, "Log in");
    const form = h(
      "form",
      { class: "login" },
      h("h1", {}, "Log in"),
      h("p", { class: "muted" }, "Use an account from this coordinator's security.users."),
      name.element,
      password.element,
      message,
      submit,
    );
    form.addEventListener("submit", async (event) => {
      event.preventDefault();
      submit.disabled = true;
      message.replaceChildren();
      try {
        /** @type {Api.LoginResponse} */
        const response = await post(
          "auth/login",
          { username: name.input.value, password: password.input.value },
          { ignoreUnauthorized: true },
        );
        setToken(response.accessToken);
        onDone();
      } catch (error) {
        replace(message, errorLine(error));
        password.input.select();
      } finally {
        submit.disabled = false;
      }
    });
    this.element = form;
    this.title = "Log in";
    this.first = name.input;
    this.message = message;
  }

  /** @param {string} text */
  showError(text) {
    replace(this.message, h("p", { class: "error" }, text));
  }

  start() {
    this.first.focus();
  }

  stop() {}
}

/**
 * Renders the user name, roles and logout button.
 * @param {HTMLElement} element
 * @param {Api.SessionResponse} session
 * @param {() => void} onLogout
 */
export function renderUser(element, session, onLogout) {
  if (!session.authenticationRequired) {
    replace(
      element,
      h("span", { title: "started with --insecure: authentication is disabled" }, "no login needed"),
    );
    return;
  }
  replace(element, [
    h(
      "span",
      {},
      h("strong", {}, session.user ?? "anonymous"),
      " ",
      h("small", {}, session.roles.join(", ")),
    ),
    hasToken() ? button("Log out", onLogout, { class: "small" }) : null,
  ]);
}
