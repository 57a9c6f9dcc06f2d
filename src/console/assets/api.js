// Client for the coordinator's HTTP API.

import { observeDateHeader } from "./clock.js";

const BASE = new URL("coord/v1/", document.baseURI);
const TOKEN_KEY = "rsc-token";
const READ_TIMEOUT_MS = 20_000;
/** Changing many messages at once takes longer than any read. */
const CHANGE_TIMEOUT_MS = 60_000;
const TOP_GROUPS = 250;
const PAGE_SIZE = 1_000;

/** A failed request. `status` is 0 if no response arrived. */
export class ApiError extends Error {
  /**
   * @param {number} status
   * @param {{errorCode: string, message: string, inDoubt?: boolean}} body
   * @param {string | null} requestId
   */
  constructor(status, body, requestId) {
    super(body.message);
    this.status = status;
    this.code = body.errorCode;
    this.inDoubt = Boolean(body.inDoubt);
    this.requestId = requestId;
  }
}

let unauthorizedHandler = () => {};

/**
 * Sets the handler for 401 responses.
 * @param {() => void} handler
 */
export function onUnauthorized(handler) {
  unauthorizedHandler = handler;
}

/** @param {string | null} token */
export function setToken(token) {
  if (token) sessionStorage.setItem(TOKEN_KEY, token);
  else sessionStorage.removeItem(TOKEN_KEY);
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN_KEY) !== null;
}

/** @returns {Record<string, string>} */
function headers() {
  const token = sessionStorage.getItem(TOKEN_KEY);
  return token ? { authorization: `Bearer ${token}` } : {};
}

/**
 * Joins path segments, percent-encoding each.
 * @param {(string | number)[]} segments
 */
export function path(...segments) {
  return segments.map((segment) => encodeURIComponent(segment)).join("/");
}

/**
 * @param {GroupName} group
 * @param {(string | number)[]} rest
 */
export function monitoringPath(group, ...rest) {
  return `monitoring/${adminPath(group, ...rest)}`;
}

/**
 * @param {GroupName} group
 * @param {(string | number)[]} rest
 */
export function adminPath(group, ...rest) {
  return path("streams", group.stream, "groups", group.name, ...rest);
}

const UNKNOWN_OUTCOME = "; the change may have been applied, so check before retrying";

/**
 * Converts an error response to an `ApiError`.
 * @param {Response} response
 * @param {string} method
 */
async function responseError(response, method) {
  const requestId = response.headers.get("x-request-id");
  let body = null;
  try {
    body = await response.json();
  } catch {
    // The body is not JSON, so it probably came from a proxy.
  }
  if (!body || typeof body.message !== "string") {
    const inDoubt = method !== "GET" && response.status >= 500;
    const message = "a proxy responded instead of the coordinator";
    body = { errorCode: "NO_ANSWER", message: message + (inDoubt ? UNKNOWN_OUTCOME : ""), inDoubt };
  }
  return new ApiError(response.status, body, requestId);
}

/** @typedef {{signal?: AbortSignal, ignoreUnauthorized?: boolean}} Options */

/**
 * @template [T=unknown]
 * @param {string} method
 * @param {string} endpoint
 * @param {object | null} body
 * @param {Options} options
 * @returns {Promise<T>}
 */
async function send(method, endpoint, body, { signal, ignoreUnauthorized = false } = {}) {
  // The browser would remove the segment and send the request to another resource.
  if (/(^|\/)\.\.?(\/|$)/.test(endpoint.replace(/\?.*/s, ""))) {
    throw new ApiError(
      400,
      { errorCode: "INVALID_REQUEST", message: "no URL can address the name . or .." },
      null,
    );
  }
  const timeoutMs = method === "GET" ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS;
  const signals = [AbortSignal.timeout(timeoutMs)];
  if (signal) signals.push(signal);
  let response;
  try {
    response = await fetch(new URL(endpoint, BASE), {
      method,
      headers: {
        ...headers(),
        accept: "application/json",
        ...(body ? { "content-type": "application/json" } : {}),
      },
      body: body ? JSON.stringify(body) : undefined,
      cache: "no-store",
      credentials: "omit",
      signal: AbortSignal.any(signals),
    });
    observeDateHeader(response.headers.get("date"));
    if (!response.ok) throw await responseError(response, method);
    return await response.json();
  } catch (error) {
    signal?.throwIfAborted();
    if (error instanceof ApiError) {
      if (error.status === 401 && !ignoreUnauthorized) unauthorizedHandler();
      throw error;
    }
    const message =
      error instanceof Error && error.name === "TimeoutError"
        ? `timed out after ${timeoutMs / 1000} s`
        : "the coordinator is unreachable";
    const suffix = method === "GET" ? "" : UNKNOWN_OUTCOME;
    throw new ApiError(
      0,
      { errorCode: "NO_ANSWER", message: message + suffix, inDoubt: method !== "GET" },
      null,
    );
  }
}

/**
 * @template [T=unknown]
 * @param {string} endpoint
 * @param {Options} [options]
 * @returns {Promise<T>}
 */
export function get(endpoint, options) {
  return send("GET", endpoint, null, options);
}

/**
 * Fetches the groups that most need attention, and the totals of the others.
 * @param {string} prefer Groups whose name contains this text come first.
 * @param {AbortSignal} signal
 * @returns {Promise<Api.GroupList>}
 */
export function getTopGroups(prefer, signal) {
  const parameters = new URLSearchParams({ top: String(TOP_GROUPS), prefer });
  return get(`monitoring/groups?${parameters}`, { signal });
}

/**
 * Fetches all pages of the list of groups.
 * @param {{stream?: string}} query
 * @param {AbortSignal} signal
 */
export async function getGroups(query, signal) {
  /** @type {Api.GroupList} */
  const all = { groups: [], missing: [] };
  const parameters = new URLSearchParams({ limit: String(PAGE_SIZE), ...query });
  for (;;) {
    /** @type {Api.GroupList} */
    const { groups, missing, next } = await get(`monitoring/groups?${parameters}`, { signal });
    all.groups.push(...groups);
    all.missing.push(...missing);
    if (!next) return all;
    parameters.set("after", next);
  }
}

/**
 * @template [T=unknown]
 * @param {string} endpoint
 * @param {object} body
 * @param {Options} [options]
 * @returns {Promise<T>}
 */
export function post(endpoint, body, options) {
  return send("POST", endpoint, body, options);
}

/**
 * @template [T=unknown]
 * @param {string} endpoint
 * @param {object} body
 * @returns {Promise<T>}
 */
export function remove(endpoint, body) {
  return send("DELETE", endpoint, body);
}
