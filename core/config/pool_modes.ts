/**
 * database_pool_mode_list and user_pool_mode_list: comma-separated `name:mode` overrides of
 * `pool_mode`.
 */

import { ConfigError } from "../base/errors.ts";

export const POOL_MODES = ["session", "transaction", "statement"] as const;
export type PoolMode = (typeof POOL_MODES)[number];

export type PoolModeList = "database_pool_mode_list" | "user_pool_mode_list";

export const isPoolModeList = (name: string): name is PoolModeList =>
  name === "database_pool_mode_list" || name === "user_pool_mode_list";

/** @throws ConfigError */
export function parsePoolModes(name: PoolModeList, text: string): ReadonlyMap<string, PoolMode> {
  const modes = new Map<string, PoolMode>();
  for (const item of text.split(",").map((each) => each.trim())) {
    if (item === "") continue;
    const colon = item.lastIndexOf(":");
    const word = item
      .slice(colon + 1)
      .trim()
      .toLowerCase();
    const mode = POOL_MODES.find((each) => each === word);
    if (colon <= 0 || mode === undefined) {
      throw new ConfigError(`invalid configuration for key "${name}"`, {
        detail: `"${item}" must have the form name:mode, where mode is one of ${POOL_MODES.join(", ")}`,
      });
    }
    modes.set(item.slice(0, colon).trim(), mode);
  }
  return modes;
}

/** Whether any client uses transaction or statement pooling. */
export const usesTransactionPooling = ({
  pool_mode,
  poolModes,
  pools,
}: {
  readonly pools: { readonly modes: ReadonlySet<PoolMode> } | undefined;
  readonly pool_mode: PoolMode;
  readonly poolModes: {
    readonly user: ReadonlyMap<string, PoolMode>;
    readonly database: ReadonlyMap<string, PoolMode>;
  };
}): boolean =>
  pool_mode !== "session" ||
  hasNonSessionMode(poolModes.user) ||
  hasNonSessionMode(poolModes.database) ||
  (pools !== undefined && hasNonSessionMode(pools.modes));

function hasNonSessionMode(modes: ReadonlyMap<string, PoolMode> | ReadonlySet<PoolMode>): boolean {
  if (modes.size > 0) for (const mode of modes.values()) if (mode !== "session") return true;
  return false;
}
