/** Maps command failures to an error message and an exit code. */

import { type ErrorOptions, PgpoolError } from "../../core/base/errors.ts";
import { ConfigFileError, contextOf } from "../../core/config/conf_file.ts";

/** Ends a command. The exit codes are those of Pgpool-II's programs, as scripts rely on them. */
export class CommandFailure extends PgpoolError {
  override readonly severity = "FATAL";
  readonly exitCode: number;

  constructor(message: string, options: ErrorOptions & { readonly exitCode: number }) {
    super(message, options);
    this.exitCode = options.exitCode;
  }
}

type FailureFormat = {
  /** `log` has the form of the server's log lines, `plain` that of `program: message`. */
  readonly style: "log" | "plain";
  readonly program: string;
  /** Whether to add the stack trace. */
  readonly debug: boolean;
  readonly now: Date;
  readonly pid: number;
};

/** The text on stderr and the exit code for an error that ends a program. */
export function describeFailure(
  error: unknown,
  format: FailureFormat,
): { readonly text: string; readonly exitCode: number } {
  const message = error instanceof Error ? error.message : String(error);
  const isPgpoolError = error instanceof PgpoolError;
  const lines = [isPgpoolError || isSystemError(error) ? message : `internal error: ${message}`];
  if (isPgpoolError && error.detail !== undefined) lines.push(`DETAIL:  ${error.detail}`);
  if (isPgpoolError && error.hint !== undefined) lines.push(`HINT:  ${error.hint}`);
  if (error instanceof ConfigFileError) lines.push(`CONTEXT:  ${contextOf(error)}`);
  const [first = "", ...rest] = lines.map((line) => line.replaceAll("\n", " "));
  const output =
    format.style === "log"
      ? [`FATAL:  ${first}`, ...rest].map((line) => logLine(line, format))
      : [`${format.program}: ${first}`, ...rest];
  if (format.debug && error instanceof Error && error.stack !== undefined) output.push(error.stack);
  const fallback = format.style === "log" ? 3 : 1;
  return {
    text: `${output.join("\n")}\n`,
    exitCode: error instanceof CommandFailure ? error.exitCode : fallback,
  };
}

/** An operating system error, such as a missing file, as opposed to a bug. */
function isSystemError(error: unknown): boolean {
  return error instanceof Error && "code" in error && "syscall" in error;
}

/** A line with the default log_line_prefix, for messages before the server has opened its log. */
export function logLine(line: string, format: Pick<FailureFormat, "now" | "pid">): string {
  return `${logTime(format.now)}: main pid ${format.pid}: ${line}`;
}

/** `%m` of log_line_prefix, in local time. */
function logTime(now: Date): string {
  const pad2 = (n: number): string => String(n).padStart(2, "0");
  const date = `${now.getFullYear()}-${pad2(now.getMonth() + 1)}-${pad2(now.getDate())}`;
  const time = `${pad2(now.getHours())}:${pad2(now.getMinutes())}:${pad2(now.getSeconds())}`;
  return `${date} ${time}.${String(now.getMilliseconds()).padStart(3, "0")}`;
}
