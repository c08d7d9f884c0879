/** Classifies the errors of catalog queries. */
import type { BackendRefused } from "../../core/auth/client.ts";
import { isPermissionDenied } from "../backend/internal_query.ts";

/** The SQLSTATE classes of conflicts, insufficient resources, lock timeouts and cancellations. */
export const isTransient = ({ code = "" }: BackendRefused): boolean => /^(40|53|55|57)/.test(code);

/** The server lacks a catalog, column, function or syntax. */
export const isUnsupported = (error: BackendRefused): boolean =>
  /^(0A|42)/.test(error.code ?? "") && !isPermissionDenied(error);
