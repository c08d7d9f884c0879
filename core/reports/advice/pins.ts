/** The rules by which `pgpool doctor` names the stored code that pins clients. */
import { printableLine } from "../../base/printable.ts";
import type { Advice } from "../../failover/diagnosis/diagnosis.ts";
import type { PoolSummary } from "../view/summary_schema.ts";

export const COMPUTED_SETTING_PIN = "set_config() of a computed name";
export const TOO_MANY_SETTINGS_PIN = "too many custom settings";

/** The pin reason for state that a function, view, policy or default has created. */
export const describeCodePin = (state: string, code: string): `${string} in ${string}` =>
  `${state} in ${printableLine(code)}`;

const LIST_SETTINGS =
  "List every custom setting that it can set in custom_setting_list, or make the change local with set_config(..., true).";
const AVOID_STATE =
  "Avoid that session state, or give these clients pool_mode = session with user_pool_mode_list.";

/** Reported from the first pinned client on, since each client that runs the code will be pinned. */
export function codePinAdvice(pools: readonly PoolSummary[]): readonly Advice[] {
  return pools.flatMap(({ user, database, pin_reasons }) =>
    pin_reasons.flatMap((reason): Advice[] => {
      const [, state, code] = /^(.+?) in (.+)/.exec(reason) ?? [];
      if (code === undefined) return [];
      const message = `${code} pins clients of user "${user}" and database "${database}": ${state}`;
      const isSetting = state === COMPUTED_SETTING_PIN || state === TOO_MANY_SETTINGS_PIN;
      return [
        {
          impact: "load",
          message: printableLine(message),
          fix: isSetting ? LIST_SETTINGS : AVOID_STATE,
        },
      ];
    }),
  );
}
