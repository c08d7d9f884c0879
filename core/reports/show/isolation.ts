/** SHOW pool_isolation and pool_isolation_causes, in a session and in the console. */

import {
  costliestCauses,
  costliestPools,
  type PoolIsolation,
  totalsOf,
} from "../isolation/counts.ts";
import { isolationWork } from "../isolation/isolation.ts";
import type { AdminView } from "../view/view.ts";
import { INT8, type Table, TEXT, type TypedColumn, typedTableOf } from "./table.ts";

export const showPoolIsolation = (view: AdminView): Table =>
  typedTableOf(
    [
      ["database", (pool) => pool.database, TEXT],
      ["username", (pool) => pool.user, TEXT],
      ...isolationWork.map(
        (work): TypedColumn<PoolIsolation> => [`${work}s`, (pool) => totalsOf(pool)[work], INT8],
      ),
    ],
    costliestPools(view.isolation()),
  );

export const showPoolIsolationCauses = (view: AdminView): Table =>
  typedTableOf(
    [
      ["database", (row) => row.database, TEXT],
      ["username", (row) => row.user, TEXT],
      ["work", (row) => row.work, TEXT],
      ["count", (row) => row.count, INT8],
      ["recent", (row) => Math.round(row.recent), INT8],
      ["reason", (row) => row.reason, TEXT],
      ["function", (row) => row.function, TEXT],
      ["via", (row) => row.via, TEXT],
      ["query", (row) => row.query, TEXT],
    ],
    costliestCauses(view.isolation()),
  );
