/**
 * Writes log lines to standard error, to log files that rotate (`logging_collector`), and to syslog. The
 * main process writes the files; it has no logger process as Pgpool-II has.
 */
import { type ChildProcess, spawn } from "node:child_process";
import {
  closeSync,
  existsSync,
  fchmodSync,
  fstatSync,
  mkdirSync,
  openSync,
  readSync,
  writeSync,
} from "node:fs";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Clock, Log, LogSeverity } from "../../../core/base/ports.ts";
import { directoryOf, resolvePath } from "../../../core/config/path.ts";
import type { Config } from "../../../core/config/schema.ts";
import { resourceErrorOf } from "../../../core/failover/servers/resource_errors.ts";
import {
  lastRotationTime,
  rotationReason,
  rotationTime,
  strftime,
} from "../../../core/log/log_file.ts";
import { syslogLines, syslogPriority } from "../../../core/log/syslog.ts";
import { fileProblem } from "../../cli/file_problem.ts";
import { LogWriter } from "./log_writer.ts";
import { descriptorOf, FLUSH_TIMEOUT_MS, QUEUE_MAX, StandardError } from "./standard_error.ts";

export type DestinationSettings = Pick<
  Config,
  | "log_destination"
  | "log_stream"
  | "logging_collector"
  | "log_directory"
  | "log_filename"
  | "log_file_mode"
  | "log_truncate_on_rotation"
  | "log_rotation_age"
  | "log_rotation_size"
  | "syslog_facility"
  | "syslog_ident"
>;

type DestinationOptions = {
  /** Called for every message, so that a reload takes effect at once. */
  readonly settings: () => DestinationSettings;
  /** The directory of pgpool.conf, to which a relative log_directory refers. */
  readonly directory: string;
  readonly clock: Clock;
  /** See `stderrWritableCheck`. */
  readonly isStderrWritable?: (() => boolean) | undefined;
  /** Replaces standard error in tests. */
  readonly stderr?: (lines: string) => void;
};

export interface LogDestination {
  /** Writes the lines of one message. Never throws: messages that cannot be written are lost, and counted. */
  write(lines: string, severity?: LogSeverity): void;
  /** Until this call all messages go to stderr, where operators expect startup errors. */
  announce(log: Log): void;
  /** Begins a new file now (`pcp_log_rotate`). False when there are no log files. */
  rotate(): boolean;
  /** Flushes syslog and stderr. */
  close(): Promise<void>;
}

/** @throws ConfigError when the first log file cannot be opened */
export function openLogDestination(options: DestinationOptions): LogDestination {
  return new Destination(options);
}

class Destination implements LogDestination {
  readonly #options: DestinationOptions;
  readonly #stderrQueue: StandardError;
  readonly #stderrWriter = new LogWriter("the log on standard error", (bytes) =>
    this.#stderrQueue.put(bytes),
  );
  readonly #stderr: (lines: string) => void;
  readonly #files: LogFiles | undefined;
  readonly #syslog: Syslog;
  /** For messages about the log itself. */
  #log: Log | undefined;
  /** Whether `announce` has enabled the log file. */
  #redirected = false;

  constructor(options: DestinationOptions) {
    this.#options = options;
    this.#stderrQueue = new StandardError(
      descriptorOf(options.settings()),
      options.isStderrWritable,
    );
    this.#stderr = options.stderr ?? ((lines) => void this.#stderrWriter.write(lines, this.#log));
    this.#files = options.settings().logging_collector
      ? new LogFiles(options, this.#stderr)
      : undefined;
    this.#syslog = new Syslog(options.settings, this.#stderr);
  }

  write(lines: string, severity: LogSeverity = "LOG"): void {
    const { log_destination: destinations, log_stream } = this.#options.settings();
    const isStderrWarning = this.#stderrWriter.isWarning || this.#files?.writer.isWarning === true;
    if (destinations.includes("syslog") && !isStderrWarning)
      this.#syslog.write(lines, severity, this.#log);
    if (!destinations.includes("stderr") || this.#syslog.writer.isWarning) return;
    if (this.#redirected) this.#files?.write(lines);
    if (log_stream === "auto" ? !this.#redirected : log_stream !== "none") this.#stderr(lines);
  }

  announce(log: Log): void {
    this.#log = log;
    if (this.#files === undefined) return;
    if (this.#options.settings().log_stream === "auto") {
      log.write("LOG", "redirecting log output to logging collector process", {
        hint: `Future log output will appear in directory "${this.#options.settings().log_directory}".`,
      });
    }
    this.#files.log = log;
    this.#redirected = true;
  }

  rotate(): boolean {
    this.#files?.rotate();
    return this.#files !== undefined;
  }

  async close(): Promise<void> {
    this.#files?.close();
    await this.#syslog.close();
    await this.#stderrQueue.drain();
  }
}

export function logFilePath(
  settings: DestinationSettings,
  configDir: string,
  time: number,
): string {
  const directory = resolvePath(configDir, settings.log_directory);
  return resolvePath(directory, strftime(settings.log_filename, time));
}

type LogFile = {
  readonly fd: number;
  readonly path: string;
  readonly rotateAt: number | undefined;
  sizeBytes: number;
};

/** The current log file and its rotation. */
class LogFiles {
  readonly #options: DestinationOptions;
  #file: LogFile;
  /** The settings with which the file was opened. A reload makes a new object. */
  #settings: DestinationSettings;
  /** A new file could not be opened, so there is no rotation until the next reload. */
  #rotationFailed = false;
  readonly writer = new LogWriter("the log file", (bytes) => this.#put(bytes));
  /** For the warning that the file cannot be written. */
  readonly #stderr: (lines: string) => void;
  /** For messages about the log itself. */
  log: Log | undefined;

  constructor(options: DestinationOptions, stderr: (lines: string) => void) {
    this.#options = options;
    this.#stderr = stderr;
    this.#settings = options.settings();
    const path = this.#pathAt(options.clock());
    try {
      this.#file = this.#open(path, "a");
      this.writer.hasPartialLine = endsMidLine(path);
    } catch (error) {
      throw new ConfigError(`could not open log file "${path}": ${reasonOf(error)}`, {
        hint: fileProblem(path, error).hint,
      });
    }
  }

  write(lines: string): void {
    this.#applyReload();
    const due = rotationReason(this.#file, this.#settings, this.#options.clock());
    if (due !== undefined && !this.#rotationFailed) this.#replace(due);
    const reason = this.writer.write(lines, this.log);
    if (reason === undefined) return;
    this.#stderr(`WARNING:  could not write to log file "${this.#file.path}": ${reason}\n`);
  }

  #put(bytes: Uint8Array): number {
    const written = writeSync(this.#file.fd, bytes);
    this.#file.sizeBytes += written;
    return written;
  }

  rotate(): void {
    this.#applyReload();
    this.#replace("request");
  }

  close(): void {
    closeSync(this.#file.fd);
  }

  /** After a reload: a new name or directory takes effect at once, new limits with the next file. */
  #applyReload(): void {
    const before = this.#settings;
    const now = this.#options.settings();
    if (before === now) return;
    this.#settings = now;
    this.#rotationFailed = false;
    const moved =
      before.log_directory !== now.log_directory || before.log_filename !== now.log_filename;
    if (moved) this.#replace("request");
    else if (before.log_rotation_age !== now.log_rotation_age) {
      this.#file = { ...this.#file, rotateAt: rotationTime(this.#options.clock(), now) };
    }
  }

  /** log_truncate_on_rotation applies only to time-based rotation. */
  #replace(reason: "age" | "size" | "request"): void {
    const now = this.#options.clock();
    const path = this.#pathAt(
      reason === "age" ? lastRotationTime(this.#file, this.#settings, now) : now,
    );
    const truncates =
      reason === "age" && this.#settings.log_truncate_on_rotation && path !== this.#file.path;
    let next: LogFile;
    try {
      next = this.#open(path, truncates ? "w" : "a");
    } catch (error) {
      if (reason !== "request" && resourceErrorOf(error) !== undefined) return; // the next message tries again
      this.#rotationFailed = true;
      this.log?.write("LOG", `could not open log file "${path}": ${reasonOf(error)}`);
      this.log?.write("LOG", "disabling automatic rotation (use SIGHUP to re-enable)");
      return;
    }
    closeSync(this.#file.fd);
    this.writer.hasPartialLine = endsMidLine(path);
    // If the name is unchanged, reset the size, or every line would trigger a rotation.
    this.#file = path === this.#file.path ? { ...next, sizeBytes: 0 } : next;
  }

  #pathAt(time: number): string {
    return logFilePath(this.#settings, this.#options.directory, time);
  }

  #open(path: string, flags: "a" | "w"): LogFile {
    mkdirSync(directoryOf(path), { recursive: true, mode: 0o700 });
    // The owner always needs write permission.
    const mode = (this.#settings.log_file_mode & 0o777) | 0o200;
    const fd = openSync(path, flags, mode);
    const sizeBytes = fstatSync(fd).size;
    if (sizeBytes === 0) fchmodSync(fd, mode); // without the umask
    const now = this.#options.clock();
    return { fd, path, rotateAt: rotationTime(now, this.#settings), sizeBytes };
  }
}

/** Whether the file ends without a newline, as when its disk was full or its writer was killed. */
function endsMidLine(path: string): boolean {
  let fd: number | undefined;
  try {
    fd = openSync(path, "r");
    const last = new Uint8Array(1);
    const { size } = fstatSync(fd);
    return size > 0 && readSync(fd, last, 0, 1, size - 1) === 1 && last[0] !== 0x0a;
  } catch {
    return false; // log_file_mode may forbid reading
  } finally {
    if (fd !== undefined) closeSync(fd);
  }
}

const reasonOf = (error: unknown): string =>
  error instanceof Error ? error.message : String(error);

const SYSLOG_SOCKET = "/dev/log";

/**
 * Writes to syslog through one process of the program `logger`, since neither Bun nor Node can write to
 * the datagram socket /dev/log. Each line begins with its priority.
 */
class Syslog {
  readonly #settings: () => DestinationSettings;
  readonly #stderr: (lines: string) => void;
  #logger: ChildProcess | undefined;
  /** The syslog_ident of the last message. A `logger` keeps the one with which it was started. */
  #ident: string | undefined;
  /** `logger` is not installed. Avoids a spawn attempt per message. */
  #missing = false;
  /** The last spawn error, which is reported only once. */
  #failure: string | undefined;
  #hasWarned = false;
  #sequence = 0;
  /** Bytes that the current `logger` has not read yet. */
  #queuedBytes = 0;
  readonly writer = new LogWriter("syslog", (bytes) => this.#put(bytes));

  constructor(settings: () => DestinationSettings, stderr: (lines: string) => void) {
    this.#settings = settings;
    this.#stderr = stderr;
  }

  write(lines: string, severity: LogSeverity, log: Log | undefined): void {
    const { syslog_facility, syslog_ident } = this.#settings();
    if (this.#missing) return;
    if (syslog_ident !== this.#ident) {
      this.#logger?.stdin?.end();
      this.#logger = undefined;
      this.#ident = syslog_ident;
    }
    this.#logger ??= this.#start(syslog_ident);
    this.#sequence += 1;
    const priority = syslogPriority(syslog_facility, severity);
    const prefixed = syslogLines(this.#sequence, lines.trimEnd()).map(
      (line) => `<${priority}>${line}\n`,
    );
    this.writer.write(prefixed.join(""), log);
  }

  #put(bytes: Uint8Array): number {
    if (this.#queuedBytes > QUEUE_MAX) throw new Error("the log reader is not keeping up");
    const logger = this.#logger;
    if (logger === undefined) throw new Error(this.#failure ?? '"logger" could not be started');
    this.#queuedBytes += bytes.length;
    logger.stdin?.write(bytes, () => {
      if (this.#logger === logger) this.#queuedBytes -= bytes.length;
    });
    return bytes.length;
  }

  #start(ident: string): ChildProcess | undefined {
    const child = spawn("logger", ["--prio-prefix", `--id=${process.pid}`, "--tag", ident], {
      stdio: ["pipe", "ignore", "pipe"],
    });
    child.on("error", (error) => this.#onSpawnError(error));
    if (child.pid === undefined) return undefined;
    this.#failure = undefined;
    this.#queuedBytes = 0;
    const warn = (text: string) => this.#stderr(`WARNING:  syslog: ${text.trimEnd()}\n`);
    // Without the socket `logger` drops all messages and reports nothing.
    if (!existsSync(SYSLOG_SOCKET) && !this.#hasWarned) {
      this.#hasWarned = true;
      warn(`"${SYSLOG_SOCKET}" does not exist, so messages for syslog are lost`);
    }
    child.stderr?.setEncoding("utf8").on("data", warn);
    const clearLogger = () => {
      if (this.#logger === child) this.#logger = undefined; // the next message starts another
    };
    child.on("exit", clearLogger);
    child.stdin?.on("error", clearLogger);
    child.unref();
    return child;
  }

  /** After resource exhaustion (descriptors, memory, processes), the next message retries. */
  #onSpawnError(error: NodeJS.ErrnoException): void {
    this.#missing = resourceErrorOf(error) === undefined && error.code !== "EAGAIN";
    if (this.#failure === undefined)
      this.#stderr(`WARNING:  could not start "logger" for syslog: ${error.message}\n`);
    this.#failure = error.message;
  }

  /** Closes the input of `logger`, and waits up to `FLUSH_TIMEOUT_MS` for it to exit. */
  async close(): Promise<void> {
    const child = this.#logger;
    if (child === undefined || child.exitCode !== null) return;
    await new Promise<void>((resolve) => {
      const timer = setTimeout(resolve, FLUSH_TIMEOUT_MS);
      child.once("exit", () => {
        clearTimeout(timer);
        resolve();
      });
      child.stdin?.end();
    });
  }
}
