/**
 * How a step's result is saved and read. A step that has run is saved whatever its result's type, so that it never runs again. The paths of
 * the parts that JSON cannot keep are recorded with the step as its loss, as in the Python SDK, and using such a part throws in every attempt.
 */

import { inspect, isDeepStrictEqual, types } from "node:util";
import { hasHiddenContent, parse, stringify } from "../json.js";

type Path = (string | number)[];
type Container = Record<string | number, unknown>;

export interface Loss {
  paths?: Path[];
}

/** Returns the JSON value to save of a step's result, and its loss if it has one. Throws only if the step has not run. */
export function encodeStepResult(returned: unknown): { value: unknown; loss?: Loss } {
  if (typeof returned === "function") throw new TypeError("a step returned a function, which has not run; call it inside the step");
  const paths: Path[] = [];
  try {
    const value = parse(stringify(keptPart(returned ?? null, [], new Set(), paths) ?? null));
    return paths.length > 0 ? { value, loss: { paths } } : { value };
  } catch {
    return { value: null, loss: { paths: [[]] } }; // It is circular, or its `toJSON` or a getter throws.
  }
}

/** Returns `given` as plain objects and arrays, with null for each part whose content JSON drops. Adds their paths to `lost`. */
function keptPart(given: unknown, path: Path, enclosing: Set<unknown>, lost: Path[]): unknown {
  const toJSON = standIns.has(given as object) ? undefined : (given as { toJSON?: unknown } | null | undefined)?.toJSON;
  const converted = typeof toJSON === "function" ? toJSON.call(given, String(path.at(-1) ?? "")) : given;
  const value: unknown = types.isBoxedPrimitive(converted) ? converted.valueOf() : converted;
  if (losesContent(value)) {
    lost.push(path);
    return null;
  }
  if (typeof value === "function") return undefined;
  if (typeof value !== "object" || value === null) return value;
  if (enclosing.has(value)) throw new TypeError("the result is circular");
  enclosing.add(value);
  const kept = Array.isArray(value)
    ? Array.from(value, (item, index) => keptPart(item, [...path, index], enclosing, lost) ?? null)
    : Object.fromEntries(
        Object.entries(value)
          .map(([key, item]) => [key, keptPart(item, [...path, key], enclosing, lost)])
          .filter(([, item]) => item !== undefined),
      );
  enclosing.delete(value);
  return kept;
}

function losesContent(value: unknown): boolean {
  if (typeof value === "number") return !Number.isFinite(value);
  if (typeof value !== "object" || value === null) return typeof value === "symbol";
  return standIns.has(value) || (!Array.isArray(value) && hasHiddenContent(value));
}

/** Returns a saved result, in which each lost part throws when it is used. It changes `value`. */
export function stepResult(step: string, value: unknown, loss: Loss | undefined): unknown {
  const root: Container = { result: value };
  for (const path of loss?.paths ?? []) {
    const keys = ["result", ...path];
    const container = keys.slice(0, -1).reduce<Container>((outer, key) => outer[key] as Container, root);
    container[keys.at(-1) as string | number] = standIn(`${keys.join(".").slice(0, 200)} of step ${JSON.stringify(step.slice(0, 100))}`);
  }
  return root.result;
}

const standIns = new WeakSet<object>();

function standIn(what: string): object {
  const fail = (): never => {
    const remedy = "use it inside the step, or return it as plain data. To run the step again, give it another name";
    throw new TypeError(`the step has run and is saved, but ${what} has no JSON form; ${remedy}`);
  };
  // `await` reads `then`. Logging looks at the proxy's target.
  const target = { [inspect.custom]: () => `<unsaved ${what}>` };
  const proxy = new Proxy(target, { get: (_, key) => (key === "then" ? undefined : fail()), has: fail, ownKeys: fail, set: fail });
  standIns.add(proxy);
  return proxy;
}

// No real loss has a path into a number. An SDK that knows no blobs throws when it follows this one, instead of returning the placeholder.
export const BLOB_LOSS: Loss = { paths: [["blob", 0]] };

export interface StepBlobs {
  /** Returns whether the blob was stored. If not, the result belongs in the checkpoint. It `isOptional` if that has room for it. */
  upload(blob: number, json: string, isOptional: boolean): Promise<boolean>;
  download(blob: number): Promise<{ result: unknown; loss: Loss | null }>;
}

/** Returns the number of the blob that a step's entries in a checkpoint stand for, or `undefined` if they are its own result and loss. */
export function blobNumber(result: unknown, loss: Loss | undefined): number | undefined {
  const blob = (result as { blob?: unknown } | null | undefined)?.blob;
  return typeof blob === "number" && isDeepStrictEqual(loss, BLOB_LOSS) ? blob : undefined;
}
