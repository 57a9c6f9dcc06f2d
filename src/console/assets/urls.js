// The URLs of a group's page: `#/group/STREAM/GROUP[/TAB][?PARAMETERS]`.

import { path } from "./api.js";

/** Returns the URL of one of a group's tabs, or of its overview. Empty parameters are left out. */
export function groupUrl({ stream, name }, tab = "", parameters = {}) {
  const query = queryOf(parameters);
  return `#/group/${path(stream, name)}${tab ? `/${tab}` : ""}${query ? `?${query}` : ""}`;
}

/** Returns the URL of a key's page. */
export function keyUrl(group, key) {
  return groupUrl(group, "key", keyParameters(key));
}

/** Returns the parameters that name a key, which is a string or `{base64}`. The API takes them too. */
export function keyParameters(key) {
  return key?.base64 ? { keyBase64: key.base64 } : { key };
}

/** Returns the key that `parameters` name, or an empty string. */
export function keyOf({ key = "", keyBase64 }) {
  return keyBase64 ? { base64: keyBase64 } : key;
}

/** Encodes the parameters that are neither empty nor missing. */
export function queryOf(parameters) {
  const isSet = ([, value]) => value !== "" && value !== null && value !== undefined;
  return String(new URLSearchParams(Object.entries(parameters).filter(isSet)));
}

/** Goes to `url`. If it is the current one, its page or tab opens again. */
export function visit(url) {
  if (location.hash === url) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = url;
}

/** Splits the page's URL into decoded segments and parameters. */
export function currentRoute() {
  const [, route, query] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash);
  const parameters = Object.fromEntries(new URLSearchParams(query));
  try {
    return { segments: route.split("/").map(decodeURIComponent), parameters };
  } catch {
    return { segments: [""], parameters };
  }
}
