/** Command lines with which this program starts itself again, compiled or from source. */
import process from "node:process";

/** The program to spawn, and arguments that come first. */
export type Self = { readonly file: string; readonly args: readonly string[] };

/** The command of the process that calls PAM for the server. */
export const pamHelperWord = "pam-helper";

/** True in the compiled binary, which has no sources and no node_modules. */
export const isCompiled: boolean = "Bun" in globalThis && Bun.isStandaloneExecutable;

/**
 * The file of this program. When a newer one has taken its place, as an upgrade of the package does, Linux
 * says so behind its name; the file itself can still be had from /proc.
 */
export function ownFile(path: string = process.execPath): string {
  return path.endsWith(" (deleted)") ? "/proc/self/exe" : path;
}

export function selfCommand(): Self {
  if (isCompiled) return { file: ownFile(), args: [] };
  const main = process.argv[1];
  const script = main === undefined ? [] : [main];
  const options = "Deno" in globalThis ? ["run", "-A"] : ["--no-env-file", "--config=/dev/null"];
  return { file: process.execPath, args: [...options, ...script] };
}

/**
 * For a process that the running server needs beside it: the same program, even when another version
 * has been installed since.
 */
function companionCommand(): Self {
  const { file, args } = selfCommand();
  return { file: isCompiled && process.platform === "linux" ? "/proc/self/exe" : file, args };
}

export function pamHelperProgram(): Self {
  const { file, args } = companionCommand();
  return { file, args: [...args, pamHelperWord] };
}

/** The command of a process that serves some of the clients. */
export const workerWord = "worker";

export function workerProgram(files: object): Self {
  const { file, args } = companionCommand();
  return { file, args: [...args, workerWord, JSON.stringify(files)] };
}
