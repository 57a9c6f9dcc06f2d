// This comes first, because it explains why a bundle cannot load the other files.
import "./binary.js";

export {
  type BatchHandler,
  type BatchOptions,
  Consumer,
  type Handler,
  type RunOptions,
  type StopReport,
} from "./consumer.js";
export * from "./errors.js";
export { Group, type KeyStatus, type Retried, type SkipOptions, type Skipped } from "./group.js";
export { type Content, encodeData, type Fields, type Key, type Message } from "./message.js";
export { Producer, type Published, type PublishOptions } from "./producer.js";
export type {
  ConsumerOptions,
  Credentials,
  GroupOptions,
  ProducerOptions,
  RedisSettings,
} from "./settings.js";
export type { Duration, Health, Logger } from "./types.js";
