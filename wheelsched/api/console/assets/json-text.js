// Reads and writes JSON as text. Parsing would round a number such as 9007199254740993, and reorder an object's numeric keys.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const INDENT_DEPTH_MAX = 16; // so that deep nesting cannot multiply the size of the text

/** Indents JSON text. Only the space between tokens changes, so every number and string stays as it was written. */
export function indented(json) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, INDENT_DEPTH_MAX))}`;
  const spaced = (token) => {
    if (token === "{" || token === "[") return (depth++, token + newline());
    if (token === "}" || token === "]") return (depth--, newline() + token);
    if (token === ",") return token + newline();
    if (token === ":") return ": ";
    return token[0] === '"' ? token : token.replace(/\s/g, "");
  };
  return (json.match(TOKEN) ?? []).map(spaced).join("");
}

/** Returns the text of each member of a JSON object, by name. */
export function members(json) {
  const found = Object.create(null);
  let depth = 0;
  let name, start, previous;
  for (const { 0: token, index } of json.matchAll(TOKEN)) {
    if (depth === 1 && token === ":") [name, start] = [JSON.parse(previous), index + 1];
    if (depth === 1 && (token === "," || token === "}")) found[name] = json.slice(start, index).trim();
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    previous = token;
  }
  return found;
}

/** Returns a JSON object with the members `texts`, which are JSON already, and `values`. Undefined ones are left out. */
export function objectText(texts, values = {}) {
  const encoded = Object.fromEntries(Object.entries(values).map(([name, value]) => [name, JSON.stringify(value)]));
  const pairs = Object.entries({ ...texts, ...encoded }).filter(([, text]) => text !== undefined);
  return `{${pairs.map(([name, text]) => `${JSON.stringify(name)}:${text}`).join(",")}}`;
}
