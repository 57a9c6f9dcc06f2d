// The types that several of the console's modules share.

/** The API leaves a value out, or sends null. */
type Maybe<T> = T | null | undefined;

/** What an element can be filled with. Null, undefined and false are skipped. */
type Content = Node | string | false | null | undefined | Content[];

/** The attributes of an element, and under `on` its event handlers. */
interface Properties {
  on?: Handlers;
  [attribute: string]: string | number | boolean | null | undefined | Handlers;
}
type Handlers = Record<string, (event: Event) => unknown>;

interface GroupName {
  stream: string;
  name: string;
}

/** The parameters in the URL of a tab. */
type UrlParameters = Record<string, string | undefined>;

/** What the dialog for a change needs. `onDone` is called after the change. */
interface ChangeContext {
  session: Api.SessionResponse;
  onDone: () => void;
}

interface GroupContext extends ChangeContext {
  group: GroupName;
}

interface Field {
  input: HTMLInputElement | HTMLSelectElement;
  element: HTMLElement;
}

interface Page {
  title: string;
  element: HTMLElement;
  poller?: import("./assets/live.js").Poller;
  start(): void;
  stop(): void;
  /** Called once per second while the page is visible. */
  tick?(): void;
}
