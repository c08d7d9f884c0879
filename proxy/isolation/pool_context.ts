import type { Clock } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import type { QueryShapes } from "../../core/sql/analysis/query_shapes.ts";
import type { CheckQueue } from "../auto_prepare/check_queue.ts";
import type { StatementTable } from "../session/statements/statement_table.ts";
import type { IsolationStats } from "../stats/isolation_stats.ts";
import type { ImplicitCode } from "./code/implicit_code.ts";
import type { UsedPaths } from "./code/search_paths.ts";
import type { FunctionCheck } from "./plans/function_check.ts";
import type { CurrvalUsage } from "./sequences/currval_usage.ts";
import type { CustomSettingUsage } from "./settings/custom_setting_usage.ts";
import type { SettingsCache } from "./settings/settings_cache.ts";

/** What a pool's connections to one server share. */
export interface NodeContext {
  readonly currvalUsage: CurrvalUsage;
  readonly settings: SettingsCache;
}

/** What the clients of one user and database share. `PoolState` owns it. */
export interface PoolContext {
  readonly engine: {
    readonly config: Config;
    readonly steadyClock: Clock;
    readonly process: { readonly isClosing: boolean };
  };
  readonly user: string;
  readonly statements: StatementTable;
  readonly queryShapes: QueryShapes;
  readonly planChecks: CheckQueue;
  readonly functionCheck: FunctionCheck;
  readonly isolation: IsolationStats;
  readonly implicitCode: ImplicitCode;
  readonly customSettings: CustomSettingUsage;
  readonly usedPaths: UsedPaths;
  nodeOf(node: NodeId): NodeContext;
}
