// Indents JSON payloads. Values are copied as text, because parsing would round large numbers and
// drop repeated keys.

const MAX_INPUT_LENGTH = 256 * 1024;
/** Deep nesting would otherwise multiply the size of a page. */
const MAX_GROWTH = 8;
/** A string, an empty object or array, a punctuation mark, or another value. */
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;

/** @param {string} text */
function isObjectOrArray(text) {
  if (text.length > MAX_INPUT_LENGTH || !/^\s*[{[]/.test(text)) return false;
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Returns a JSON object or array with one value per line, or null for any other or larger text.
 * @param {string} text
 */
export function indentJson(text) {
  if (!isObjectOrArray(text)) return null;
  let depth = 0;
  let result = "";
  const newLine = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of text.matchAll(TOKEN)) {
    if (token === "{" || token === "[") {
      depth += 1;
      result += token + newLine();
    } else if (token === "}" || token === "]") {
      depth -= 1;
      result += newLine() + token;
    } else if (token === ",") result += token + newLine();
    else if (token === ":") result += ": ";
    else result += token;
    if (result.length > text.length * MAX_GROWTH) return null;
  }
  return result;
}
