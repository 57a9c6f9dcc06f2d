// A group's dead letters, with redrive and purge.

import { h, button, isolated, replace, table } from "./dom.js";
import { adminPath, get, monitoringPath, post } from "./api.js";
import { plural } from "./format.js";
import { confirmPlan } from "./actions.js";
import { canWrite } from "./login.js";
import { messageCells } from "./messages.js";

const LIMIT = 20;
const ACTIONS = [
  {
    name: "Redrive",
    done: "redriven",
    text: "The messages return to the stream for this group. Clients that ignore rsc-only-group process them again in other groups too.",
  },
  { name: "Purge", done: "purged", text: "The dead letters are deleted permanently." },
];

export class DeadLetters {
  constructor(group, session) {
    this.group = group;
    this.session = session;
    this.result = h("div", { "aria-live": "polite" });
    const submit = (event) => {
      event.preventDefault();
      this.load();
    };
    this.element = h(
      "div",
      {},
      h(
        "form",
        { class: "line", on: { submit } },
        h("button", { type: "submit" }, "List"),
        this.buttons(" all", () => ({ all: true })),
      ),
      this.result,
    );
  }

  buttons(suffix, selection) {
    if (!canWrite(this.session)) return null;
    return ACTIONS.map(({ name, done, text }) => [
      " ",
      button(
        name + suffix,
        () =>
          confirmPlan({
            title: [`${name} dead letters of `, isolated(this.group.name)],
            text,
            fields: [],
            action: name,
            session: this.session,
            send: (body) =>
              post(adminPath(this.group, "dead-letters", name.toLowerCase()), { ...body, ...selection() }),
            show: (plan) =>
              h(
                "p",
                {},
                `${plural(plan.count, "dead letter")} would be ${done} from `,
                isolated(plan.deadLetterKey),
                ".",
              ),
            onDone: (result) =>
              replace(this.result, h("p", {}, `${plural(result.count, "dead letter")} ${done}.`)),
          }),
        { class: suffix ? "" : "small" },
      ),
    ]);
  }

  async load(after) {
    const query = new URLSearchParams({ limit: LIMIT, ...(after && { after }) });
    try {
      const { messages, next } = await get(`${monitoringPath(this.group, "dead-letters")}?${query}`);
      if (!messages.length && next) return await this.load(next);
      const rows = messages.map((message) => [
        ...messageCells(message),
        this.buttons("", () => ({ ids: [message.id] })),
      ]);
      replace(
        this.result,
        rows.length
          ? table("Dead letters", ["Id", "Time", "Fields", "Actions"], rows, { class: "cards messages" })
          : h("p", { class: "placeholder" }, "No dead letters."),
        next
          ? h(
              "div",
              { class: "pager" },
              button("Next page", () => this.load(next), { "data-key": "dead-letters-next" }),
            )
          : null,
      );
    } catch (error) {
      replace(this.result, h("p", { class: "error", role: "alert" }, error.message));
    }
  }
}
