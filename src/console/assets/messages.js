// A paginated browser for the messages of one shard.

import { h, button, replace, setText, table } from "./dom.js";
import { get, monitoringPath } from "./api.js";
import { time } from "./format.js";

const LIMIT = 20;
const PREVIEW_LENGTH = 400;

function text(part) {
  if (typeof part === "string") return part;
  return `base64 ${part.base64}`;
}

function value(part) {
  const full = text(part);
  const element = h("span", { class: typeof part === "string" ? "" : "bytes" }, full.length > PREVIEW_LENGTH ? `${full.slice(0, PREVIEW_LENGTH)}…` : full);
  if (full.length <= PREVIEW_LENGTH) return element;
  const more = button(`all ${full.length} characters`, () => {
    setText(element, full);
    more.remove();
  }, { class: "small" });
  return [element, " ", more];
}

export class Messages {
  constructor(group) {
    this.group = group;
    this.shard = h("input", { id: "messages-shard", type: "number", min: 0, step: 1, value: 0, required: true });
    this.order = h("select", { id: "messages-order" }, h("option", { value: "desc" }, "newest first"), h("option", { value: "asc" }, "oldest first"));
    this.from = h("input", { id: "messages-from", type: "text", placeholder: "id or milliseconds", autocomplete: "off" });
    this.result = h("div", { "aria-live": "polite" }, h("p", { class: "placeholder" }, "Choose a shard."));
    const form = h("form", { class: "line" },
      h("label", {}, "Shard ", this.shard), h("label", {}, "Order ", this.order), h("label", {}, "From ", this.from),
      h("button", { type: "submit" }, "Show"));
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.load();
    });
    this.element = h("div", {}, form, this.result);
  }

  open(shard) {
    this.shard.value = shard;
    this.from.value = "";
    this.load();
    this.element.scrollIntoView({ block: "nearest" });
    this.shard.focus({ preventScroll: true });
  }

  async load(next) {
    const order = this.order.value;
    const query = new URLSearchParams({ limit: LIMIT, order });
    const start = next ?? this.from.value.trim();
    if (start) query.set(order === "asc" ? "from" : "to", start);
    try {
      const page = await get(`${monitoringPath(this.group, "shards", this.shard.value, "messages")}?${query}`);
      this.show(page);
    } catch (error) {
      replace(this.result, h("p", { class: "error", role: "alert" }, error.message));
    }
  }

  show(page) {
    const rows = page.messages.map((message) => [
      h("span", { class: "name" }, message.id), time(Number(message.id.split("-")[0])),
      h("dl", { class: "fields" }, message.fields.map(([name, content]) => [h("dt", {}, text(name)), h("dd", {}, value(content))])),
    ]);
    const emptyText = page.exists ? page.keyType === "stream" ? "No messages." : `The key holds a ${page.keyType}, not a stream.` : `The key ${page.streamKey} does not exist.`;
    replace(this.result,
      h("p", { class: "muted" }, "key ", h("span", { class: "name" }, page.streamKey)),
      rows.length ? table("Messages", ["Id", "Time", "Fields"], rows, { class: "cards messages" }) : h("p", { class: "placeholder" }, emptyText),
      page.next ? h("div", { class: "pager" }, button("Next page", () => this.load(page.next), { "data-key": "messages-next" })) : null);
  }
}
