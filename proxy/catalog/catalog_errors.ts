/** Classifies the errors of catalog queries. */
import type { BackendRefused } from "../../core/auth/client.ts";
import { PgpoolError } from "../../core/base/errors.ts";
import { isPermissionDenied } from "../server/internal_query.ts";

/** The SQLSTATE classes of conflicts, insufficient resources, lock timeouts and cancellations. */
export const isTransient = ({ code = "" }: BackendRefused): boolean => /^(40|53|55|57)/.test(code);

/** The server lacks a catalog, column, function or syntax. */
export const isUnsupported = (error: BackendRefused): boolean =>
  /^(0A|42)/.test(error.code ?? "") && !isPermissionDenied(error);

/** Refuses a statement in transaction pooling, where each client would otherwise be pinned. */
export class CatalogsUnreadable extends PgpoolError {
  override readonly sqlstate = "0A000";

  constructor(database: string, { detail }: BackendRefused) {
    super(`transaction pooling cannot read the system catalogs of database "${database}"`, {
      detail,
      hint: "If the server's catalogs differ from those of PostgreSQL, set pool_mode = session, or use database_pool_mode_list.",
    });
  }
}
