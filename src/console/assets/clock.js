// Estimates the store's clock, which leases and deadlines use. The browser's clock may differ.

/**
 * Recent offsets from the browser's clock. Latency makes each one a lower bound.
 * @type {{takenAt: number, offset: number}[]}
 */
let samples = [];
/** Fallback offset from the coordinator's `Date` header, which has one-second resolution. */
let headerOffset = 0;
const SAMPLE_TTL_MS = 60_000;

/**
 * Records a store timestamp from a response that just arrived.
 * @param {number} at
 */
export function observeStoreTime(at) {
  if (Number.isNaN(at)) return;
  const now = Date.now();
  samples = samples.filter((item) => now - item.takenAt < SAMPLE_TTL_MS);
  samples.push({ takenAt: now, offset: at - now });
  if (samples.length > 200) samples.shift();
}

/** @param {string | null} text */
export function observeDateHeader(text) {
  const at = Date.parse(text || "");
  if (!Number.isNaN(at)) headerOffset = Math.abs(at + 500 - Date.now()) > 1500 ? at + 500 - Date.now() : 0;
}

export function storeNow() {
  const offset = samples.length ? Math.max(...samples.map((item) => item.offset)) : headerOffset;
  return Date.now() + offset;
}
