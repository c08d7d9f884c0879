/** A client that has selected a real process ID may signal that process at any time. */
import type { FunctionName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { returnsPid } from "../../core/sql/rewrite/own_pid.ts";

const SQL_LENGTH_MAX = 4096;

const isBackendPid = ({ name }: FunctionName): boolean => name === "pg_backend_pid";

export const selectsProcessId = ({ userFunctions }: StatementAnalysis, sql: string): boolean =>
  userFunctions.some(isBackendPid) && sql.length <= SQL_LENGTH_MAX && returnsPid(sql);
