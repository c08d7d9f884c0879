/** Caches how a server shows the argument of a SET, such as `64MB` for `65536`. */
import type { SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

const ENTRIES_MAX = 2000;
const ARGUMENT_LENGTH_MAX = 200;

/** Custom settings are excluded, since a library that is loaded later may define them. */
function keyOf({ name, argument }: SettingChange): string | undefined {
  if (argument === undefined || argument.length > ARGUMENT_LENGTH_MAX) return undefined;
  return name?.includes(".") === false ? `${name}=${argument}` : undefined;
}

export class CanonicalValues {
  readonly #values = new GenerationalCache<string>({ countMax: ENTRIES_MAX });

  get(change: SettingChange): string | undefined {
    const key = keyOf(change);
    return key === undefined ? undefined : this.#values.get(key);
  }

  set(change: SettingChange, value: string | undefined): void {
    const key = keyOf(change);
    if (key === undefined || value === undefined) return;
    this.#values.set(key, value);
  }
}
