/** The statements of `reset_query_list`, run before a connection is reused. */
import type { Config } from "../../core/config/schema.ts";
import { encodeFrontend } from "../../core/wire/frontend.ts";

export class ResetQueries {
  readonly statements: readonly string[];
  /** One Query for each. */
  readonly messages: Uint8Array;
  readonly dropsTempTables: boolean;

  constructor(statements: readonly string[]) {
    this.statements = statements;
    this.dropsTempTables = statements.some((sql) => /^\s*discard\s+(all|temp)/i.test(sql));
    this.messages = Buffer.concat(statements.map((sql) => encodeFrontend({ kind: "Query", sql })));
  }
}

type Resets = { readonly idle: ResetQueries; readonly inTransaction: ResetQueries };
/** Cached because nearly every disconnect needs them. */
const cache = new WeakMap<Config, Resets>();

/** ABORT is for connections with an open transaction. */
export function resetQueriesOf(config: Config, inTransaction: boolean): ResetQueries {
  let resets = cache.get(config);
  if (resets === undefined) {
    const { reset_query_list: list } = config;
    const idle = new ResetQueries(list.filter((sql) => sql !== "ABORT"));
    resets = { idle, inTransaction: new ResetQueries(list) };
    cache.set(config, resets);
  }
  return inTransaction ? resets.inTransaction : resets.idle;
}
