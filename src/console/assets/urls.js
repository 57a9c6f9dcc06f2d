// The URLs of a group's page: `#/group/STREAM/GROUP[/TAB][?PARAMETERS]`.

import { path } from "./api.js";

/** @typedef {Record<string, Maybe<string | number>>} Query */

/**
 * Returns the URL of one of a group's tabs, or of its overview. Empty parameters are left out.
 * @param {GroupName} group
 * @param {string} tab
 * @param {Query} parameters
 */
export function groupUrl({ stream, name }, tab = "", parameters = {}) {
  const query = queryOf(parameters);
  return `#/group/${path(stream, name)}${tab ? `/${tab}` : ""}${query ? `?${query}` : ""}`;
}

/**
 * Returns the URL of a key's page.
 * @param {GroupName} group
 * @param {Api.FieldText} key
 */
export function keyUrl(group, key) {
  return groupUrl(group, "key", keyParameters(key));
}

/**
 * Returns the parameters that name a key, which is a string or `{base64}`. The API takes them too.
 * @param {Api.FieldText} [key]
 * @returns {UrlParameters}
 */
export function keyParameters(key) {
  return typeof key === "object" ? { keyBase64: key.base64 } : { key };
}

/**
 * Returns the key that `parameters` name, or an empty string.
 * @param {UrlParameters} parameters
 * @returns {Api.FieldText}
 */
export function keyOf({ key = "", keyBase64 }) {
  return keyBase64 ? { base64: keyBase64 } : key;
}

/**
 * Encodes the parameters that are neither empty nor missing.
 * @param {Query} parameters
 */
export function queryOf(parameters) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (value || value === 0) query.set(name, String(value));
  }
  return String(query);
}

/**
 * Goes to `url`. If it is the current one, its page or tab opens again.
 * @param {string} url
 */
export function visit(url) {
  if (location.hash === url) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = url;
}

/** Splits the page's URL into decoded segments and parameters. */
export function currentRoute() {
  const [, route = "", query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  const parameters = Object.fromEntries(new URLSearchParams(query));
  try {
    return { segments: route.split("/").map(decodeURIComponent), parameters };
  } catch {
    return { segments: [""], parameters };
  }
}
