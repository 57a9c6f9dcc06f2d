// Turns examples in several languages into tabs, and remembers the reader's language.
//
// An example is a paragraph such as "In Python:" and the code block after it, or a section with a
// heading such as "Python". Examples that follow each other form a group.

const STORAGE_KEY = "rsc-language";
const LABEL = /^(?:In (Python|Node|Java|Rust)|With the (sidecar)):$/;
const HEADING = /^(Python|Node|Java|Go|Rust)$/;

/** Returns the language and the elements of the example that starts at `start`, if one does. */
function exampleAt(start) {
  const label = start?.matches("p:has(+ pre)") && LABEL.exec(start.textContent);
  if (label)
    return {
      language: label[1] ?? "Sidecar",
      elements: [start, start.nextElementSibling],
    };
  if (!start?.matches("h2") || !HEADING.test(start.textContent)) return null;

  const elements = [start];
  for (
    let next = start.nextElementSibling;
    next && !next.matches("h2");
    next = next.nextElementSibling
  ) {
    elements.push(next);
  }
  return { language: start.textContent, elements };
}

function examplesFrom(start) {
  const example = exampleAt(start);
  return example
    ? [example, ...examplesFrom(example.elements.at(-1).nextElementSibling)]
    : [];
}

/** Moves each example into a panel, below a row of buttons. */
function createTabs(examples) {
  const row = document.createElement("div");
  row.className = "language-tabs";
  examples[0].elements[0].before(row);
  const tabs = examples.map(({ language, elements }) => {
    const button = document.createElement("button");
    button.textContent = language;
    button.addEventListener("click", () => choose(language, button));
    row.append(button);
    const panel = document.createElement("div");
    panel.className = "language-panel";
    panel.append(...elements);
    return { language, button, panel };
  });
  row.after(...tabs.map((tab) => tab.panel));
  return tabs;
}

/** Shows the language in every group. A group that lacks it shows its first example. */
function show(language) {
  for (const tabs of groups) {
    const shown = tabs.find((tab) => tab.language === language) ?? tabs[0];
    for (const tab of tabs) {
      tab.panel.hidden = tab !== shown;
      tab.button.setAttribute("aria-pressed", tab === shown);
    }
  }
}

function choose(language, button) {
  // The groups above change their height, which would move the button away from the pointer.
  const top = button.getBoundingClientRect().top;
  show(language);
  scrollBy(0, button.getBoundingClientRect().top - top);
  localStorage.setItem(STORAGE_KEY, language);
}

/** Opens the tab that the address points into. */
function revealAnchor() {
  const target = document.getElementById(location.hash.slice(1));
  const tab = groups.flat().find(({ panel }) => panel.contains(target));
  if (!tab) return;
  show(tab.language);
  target.scrollIntoView();
}

const groups = [];
for (const element of document.querySelectorAll("main > p, main > h2")) {
  const examples = element.closest(".language-panel")
    ? []
    : examplesFrom(element);
  if (examples.length > 1) groups.push(createTabs(examples));
}
show(localStorage.getItem(STORAGE_KEY));
revealAnchor();
addEventListener("hashchange", revealAnchor);
