// Finds the characters that cannot be seen, or that reorder the text around them.

/** The characters that the CLI escapes, except line feeds and tabs. */
const INVISIBLE =
  /[^\P{Cc}\n\t]|[\u{ad}\u{61c}\u{180e}\u{200b}-\u{200f}\u{2028}-\u{202e}\u{2060}-\u{2069}\u{feff}\u{fff9}-\u{fffb}\u{e0000}-\u{e007f}]/u;

/** The scripts whose spelling needs the zero-width joiner and non-joiner. */
const JOINING_SCRIPTS = "Arab Syrc Nkoo Mong Deva Beng Guru Gujr Orya Taml Telu Knda Mlym Sinh Mymr Khmr"
  .split(" ")
  .map((script) => String.raw`\p{scx=${script}}`)
  .join("");

/** Invisible characters that belong to what the reader sees: a word, a joined emoji or a regional flag. */
const PART_OF_TEXT = [
  String.raw`(?<=(?=[\p{L}\p{M}])[${JOINING_SCRIPTS}])[\u{200c}\u{200d}](?=[${JOINING_SCRIPTS}])`,
  String.raw`(?<=\p{Extended_Pictographic}[\u{fe0f}\p{Emoji_Modifier}]?)\u{200d}(?=\p{Extended_Pictographic})`,
  String.raw`(?<=\u{1f3f4})\u{e0067}\u{e0062}[\u{e0061}-\u{e007a}]{3}\u{e007f}`,
].join("|");

const IN_TEXT = new RegExp(`(${PART_OF_TEXT})|${INVISIBLE.source}`, "gu");
/** On one line, all white space would look like a plain space. */
const IN_LINE = new RegExp(String.raw`${IN_TEXT.source}|[^\S ]`, "gu");

/**
 * Writes a character as `\u{202e}`.
 * @param {string} character
 */
export function escapeCharacter(character) {
  return `\\u{${character.codePointAt(0)?.toString(16)}}`;
}

/**
 * Escapes control, bidirectional and zero-width characters.
 * @param {string} text
 */
export function escapeInvisible(text) {
  return text.replace(IN_TEXT, (match, partOfText) => partOfText ?? escapeCharacter(match));
}

/**
 * Splits `text` into visible parts and single invisible characters.
 * @param {string} text
 */
export function splitInvisible(text, { isOneLine = false } = {}) {
  const parts = [];
  let start = 0;
  for (const { 0: character, 1: partOfText, index } of text.matchAll(isOneLine ? IN_LINE : IN_TEXT)) {
    if (partOfText) continue;
    if (index > start) parts.push({ text: text.slice(start, index), isVisible: true });
    parts.push({ text: character, isVisible: false });
    start = index + character.length;
  }
  if (start < text.length) parts.push({ text: text.slice(start), isVisible: true });
  return parts;
}
