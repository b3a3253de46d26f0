/** Lets several copies of this package work together. Next.js bundles it more than once, and a monorepo may have two versions. */

import { VERSION } from "./generated/version.js";

/** Returns one value for all copies of this version. Other versions get their own, because their internals may differ. */
export function sharedValue<T>(name: string, create: () => T): T {
  const registry = globalThis as { [key: symbol]: T | undefined };
  const key = Symbol.for(`wheelsched.${VERSION}.${name}`);
  registry[key] ??= create();
  return registry[key];
}

/** Makes `instanceof` also recognise the errors of the same class in another copy. The keys name the classes, which a minifier renames. */
export function shareErrors(kinds: Record<string, { prototype: object }>): void {
  for (const [name, kind] of Object.entries(kinds)) {
    const mark = Symbol.for(`wheelsched.${name}`);
    Object.defineProperty(kind.prototype, mark, { value: true });
    Object.defineProperty(kind, Symbol.hasInstance, {
      value(this: object, error: unknown): boolean {
        if (Function.prototype[Symbol.hasInstance].call(this, error)) return true;
        return this === kind && typeof error === "object" && error !== null && mark in error;
      },
    });
  }
}
