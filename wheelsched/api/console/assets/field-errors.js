// Rewords the node's complaints about a request with the labels and units of the form that sent it.

const BOUNDS = { below: "at least", above: "at most", "not above": "more than", "not below": "less than" };
const OUT_OF_RANGE = /^\S+ \S+ is ((?:not )?(?:below|above)) (?:the maximum of )?(-?[\d.]+(?:e[+-]?\d+)?)(?:;| \(|$)/;
const TOO_LONG = / has (\d+) (characters|items), (?:above|but the limit is) (\d+)/;
// The API's name of a field, such as retry.for_s, any item and key within it, and the number after it.
// A plain word such as "queue" needs no translation.
const API_NAME = /\b([a-z]+(?:[._][a-z]+)+)\b(?:\.(\d+)(?:\.(\w+))?)?(?: (\d+(?:\.\d+)?(?:e[+-]?\d+)?)(?![\w-]))?/g;

const plainNumber = (value) => value.toLocaleString("en", { useGrouping: false, maximumFractionDigits: 10 });
const amountText = (field, text) => (field.inWords ?? plainNumber)(Number(text));

/** Returns an error's `detail` for `field`, if it has one. `fieldAt(pointer)` finds the others. Unfamiliar text stays as it is. */
export function inFormWords(detail, field, fieldAt) {
  const [isOutOfRange, side, bound] = detail.match(OUT_OF_RANGE) ?? [];
  if (field && isOutOfRange) return `“${field.label}” must be ${BOUNDS[side]} ${amountText(field, bound)}.`;
  const [isTooLong, length, unit, most] = detail.match(TOO_LONG) ?? [];
  if (field && isTooLong) return `“${field.label}” has ${length} ${unit}, but can have at most ${most}.`;
  return detail.replace(API_NAME, (text, name, index, key, amount) => {
    const named = fieldAt(`/${name.replaceAll(".", "/")}`);
    const within = `${key ? `“${key}” in ` : ""}${index ? `item ${Number(index) + 1} of ` : ""}`;
    return named ? `${within}“${named.label}”${amount ? ` (${amountText(named, amount)})` : ""}` : text;
  });
}
