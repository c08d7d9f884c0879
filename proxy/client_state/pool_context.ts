import type { Clock } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { AutoStatements } from "../session/statements/auto_statements.ts";
import type { SharedStatements } from "../session/statements/shared_statements.ts";
import type { IsolationStats } from "../stats/isolation_stats.ts";
import type { ImplicitCode } from "./code/implicit_code.ts";

/** What the clients of one user and database share. */
export interface PoolContext {
  readonly engine: { readonly config: Config; readonly clock: Clock; readonly isClosing: boolean };
  readonly user: string;
  readonly statements: SharedStatements;
  readonly autoStatements: AutoStatements;
  readonly isolation: IsolationStats;
  readonly implicitCode: ImplicitCode;
}
