/**
 * Parses command lines like getopt_long, using `parseArgs` from node:util: bundled short options
 * (`-vw`, `-p9898`), unique prefixes of long options, operands anywhere, and `--`. Each command's
 * option table drives parsing, error messages and `--help`.
 */
import { parseArgs } from "node:util";
import { closestMatch } from "../../core/base/closest_match.ts";

type Flag = {
  /** One character. `-h` prints the help unless another option uses it. */
  readonly short?: string;
  /** The argument's name in help; absent when the option takes none. */
  readonly arg?: string;
  /** The option may be repeated, and its arguments are collected. */
  readonly multiple?: true;
  readonly brief: string;
  /** A single-dash alias such as `-pg`, which getopt would read as `-p g`. */
  readonly word?: string;
  /** Loses an ambiguous abbreviation, so that adding this option breaks no command line. */
  readonly lowPriority?: true;
  /** Section heading in the help. Options without one come first. */
  readonly group?: string;
};
export type Flags = Readonly<Record<string, Flag>>;

/** The given options: the argument, or true for one that takes none. The last one given wins. */
export type Values<F extends Flags> = {
  readonly [K in keyof F]?: F[K] extends { multiple: true }
    ? readonly string[]
    : F[K] extends { arg: string }
      ? string
      : true;
};

type OutputSpec = { readonly to: "stdout" | "stderr"; readonly exitCode: number };

/** The program name and output streams of one invocation. */
export type Invocation = {
  /** The name used in messages and help: `pg_md5`, `pgpool md5`. */
  readonly program: string;
  readonly out: (text: string) => void;
  readonly err: (text: string) => void;
};

export type Command<F extends Flags> = {
  readonly name: string;
  readonly brief: string;
  /** Printed first in the help, without the program name. */
  readonly example?: string;
  /** Usage lines, without the program name. */
  readonly usage: readonly string[];
  readonly flags: F;
  /** Printed below the options in the help. */
  readonly notes?: string;
  /** Output of the `version` option, without the newline. */
  readonly version?: string;
  /** Some of Pgpool-II's programs print their version to stderr, where scripts read it. */
  readonly versionTo?: "stderr";
  /** Under this program name --help exits with 1, as Pgpool-II's setup scripts do. */
  readonly helpFailsAs?: string;
  /** What to print after an option error (itself always on stderr): the usage or a hint. */
  readonly misuse: OutputSpec & {
    /** "hint_and_newline" adds an empty line, as Pgpool-II's pcp programs do. */
    readonly show: "usage" | "hint" | "hint_and_newline";
  };
  /** Whether option errors follow glibc's getopt (the default) or BSD's. */
  readonly errorStyle?: "gnu" | "bsd";
  /** Resolves to the exit code. `operands` are the positional arguments. */
  run(values: Values<F>, operands: readonly string[], call: Invocation): Promise<number>;
};

export const defineCommand = <const F extends Flags>(command: Command<F>): Command<F> => command;

type Parsed<F extends Flags> =
  | { readonly kind: "run"; readonly values: Values<F>; readonly operands: readonly string[] }
  | { readonly kind: "help" }
  | { readonly kind: "version" }
  | { readonly kind: "misuse"; readonly message: string };

/** Parses `args` (without the program's name), and runs the command or prints help or an error. */
export async function runCommand<F extends Flags>(
  command: Command<F>,
  args: readonly string[],
  call: Invocation,
): Promise<number> {
  const parsed = parseOptions(command, args);
  switch (parsed.kind) {
    case "run":
      return await command.run(parsed.values, parsed.operands, call);
    case "help":
      call.out(helpText(command, call.program));
      return call.program === command.helpFailsAs ? 1 : 0;
    case "version":
      print(call, command.versionTo ?? "stdout", `${command.version ?? command.name}\n`);
      return 0;
    case "misuse":
      return usageError(command, call, parsed.message);
  }
}

/** Reports an invalid command line according to `misuse`, and returns the exit code. */
export function usageError<F extends Flags>(
  command: Command<F>,
  call: Invocation,
  message: string | undefined,
): number {
  if (message !== undefined) call.err(`${call.program}: ${message}\n`);
  print(
    call,
    command.misuse.to,
    command.misuse.show === "usage"
      ? helpText(command, call.program)
      : `Try "${call.program} --help" for more information.\n${command.misuse.show === "hint" ? "" : "\n"}`,
  );
  return command.misuse.exitCode;
}

/** The message for an unknown command of `program`. */
export function unknownCommand(program: string, word: string, known: readonly string[]): string {
  const suggestion = closestMatch(word, known);
  return [
    `${program}: unknown command "${word}"`,
    ...(suggestion === undefined ? [] : [`Perhaps you meant "${program} ${suggestion}".`]),
    `Try "${program} --help" for more information.\n`,
  ].join("\n");
}

function print(call: Invocation, to: OutputSpec["to"], text: string): void {
  if (to === "stdout") call.out(text);
  else call.err(text);
}

/** Like getopt, stops at the first error. */
export function parseOptions<F extends Flags>(
  command: Pick<Command<F>, "flags" | "errorStyle">,
  args: readonly string[],
): Parsed<F> {
  const { flags } = command;
  const bsd = command.errorStyle === "bsd";
  const read = readTokens(flags, args);
  const values: Record<string, string | true> = {};
  const lists: Record<string, string[]> = {};
  const operands: string[] = [];
  for (const token of read) {
    if (token.kind === "positional") operands.push(token.value);
    if (token.kind !== "option") continue;
    if (token.rawName === "-h" && flagOf(flags, token) === undefined) return { kind: "help" };
    const error = bsd ? bsdOptionError(flags, token) : gnuOptionError(flags, token);
    if (error !== undefined) return { kind: "misuse", message: error };
    if (token.name === "help") return { kind: "help" };
    if (token.name === "version") return { kind: "version" };
    if (flags[token.name]?.multiple) {
      lists[token.name] = [...(lists[token.name] ?? []), token.value ?? ""];
    } else values[token.name] = token.value ?? true;
  }
  return { kind: "run", values: { ...values, ...lists } as Values<F>, operands };
}

type Token =
  | { readonly kind: "positional"; readonly index: number; readonly value: string }
  | { readonly kind: "option-terminator"; readonly index: number }
  | OptionToken;
type OptionToken = {
  readonly kind: "option";
  readonly index: number;
  readonly name: string;
  readonly rawName: string;
  readonly value?: string | undefined;
};

/**
 * `parseArgs` cannot tell whether an abbreviated option takes an argument, so expand one
 * abbreviation at a time and parse again.
 */
function readTokens(flags: Flags, rawArgs: readonly string[]): readonly Token[] {
  const args = rawArgs.map((arg) => expandAlias(flags, arg));
  const options = Object.fromEntries(
    Object.entries(flags).map(([name, flag]) => [
      name,
      {
        type: flag.arg === undefined ? ("boolean" as const) : ("string" as const),
        ...(flag.short === undefined ? {} : { short: flag.short }),
      },
    ]),
  );
  for (;;) {
    const { tokens } = parseArgs({ args, options, strict: false, tokens: true });
    const short = tokens.find(
      (token) => token.kind === "option" && isLong(token) && expansion(flags, token) !== undefined,
    );
    if (short?.kind !== "option") return tokens;
    const tail = (args[short.index] ?? "").slice(short.rawName.length);
    args[short.index] = `--${expansion(flags, short)}${tail}`;
  }
}

function expandAlias(flags: Flags, arg: string): string {
  const row = Object.entries(flags).find(([, flag]) => flag.word === arg);
  return row === undefined ? arg : `--${row[0]}`;
}

function isLong(token: OptionToken): boolean {
  return token.rawName.startsWith("--") && token.rawName.length > 2; // `-v-` holds a short `-`
}

/** The full option name. Undefined unless the token is an unambiguous abbreviation. */
function expansion(flags: Flags, token: OptionToken): string | undefined {
  if (Object.hasOwn(flags, token.name)) return undefined;
  const names = candidates(flags, token);
  return names.length === 1 ? names[0] : undefined;
}

function candidates(flags: Flags, token: OptionToken): readonly string[] {
  const names = Object.keys(flags).filter((name) => name.startsWith(token.name));
  const preferred = names.filter((name) => !flags[name]?.lowPriority);
  return preferred.length === 1 ? preferred : names;
}

/** The error message of glibc's getopt_long, or undefined for a valid option. */
function gnuOptionError(flags: Flags, token: OptionToken): string | undefined {
  const flag = flagOf(flags, token);
  const label = `option '${token.rawName}'`;
  if (flag === undefined) {
    if (!isLong(token)) return `invalid option -- '${token.name}'`;
    const names = candidates(flags, token);
    if (names.length === 0) return `unrecognized ${label}`;
    return `${label} is ambiguous; possibilities: ${names.map((n) => `'--${n}'`).join(" ")}`;
  }
  if (flag.arg !== undefined && token.value === undefined) {
    return isLong(token)
      ? `${label} requires an argument`
      : `option requires an argument -- '${flag.short}'`;
  }
  if (flag.arg === undefined && token.value !== undefined) {
    return `${label} doesn't allow an argument`;
  }
  return undefined;
}

/** The message of BSD's getopt, which the program `pgpool` uses in Pgpool-II. */
function bsdOptionError(flags: Flags, token: OptionToken): string | undefined {
  const flag = flagOf(flags, token);
  const bare = token.rawName.slice(isLong(token) ? 2 : 1);
  if (flag === undefined) {
    const isAmbiguous = isLong(token) && candidates(flags, token).length > 1;
    return isAmbiguous ? `ambiguous option -- ${bare}` : `illegal option -- ${bare}`;
  }
  if (flag.arg !== undefined && token.value === undefined) {
    return `option requires an argument -- ${bare}`;
  }
  if (flag.arg === undefined && token.value !== undefined) {
    return `option doesn't take an argument -- ${bare}`;
  }
  return undefined;
}

/** `parseArgs` gives an unknown short option its letter as a name, which may be that of a long option. */
function flagOf(flags: Flags, token: OptionToken): Flag | undefined {
  if (!Object.hasOwn(flags, token.name)) return undefined;
  const flag = flags[token.name];
  return isLong(token) || token.rawName === `-${flag?.short}` ? flag : undefined;
}

const briefColumn = 26;
const lineWidth = 79;

/** Generates `--help` from the option table. */
export function helpText<F extends Flags>(
  command: Pick<Command<F>, "brief" | "example" | "usage" | "flags" | "notes">,
  program: string,
): string {
  const groups = new Map<string, string[]>();
  for (const [name, flag] of Object.entries<Flag>(command.flags)) {
    const group = flag.group ?? "Options";
    groups.set(group, [...(groups.get(group) ?? []), optionText(name, flag)]);
  }
  const sections = [...groups].map(([group, rows]) => `${group}:\n${rows.join("")}`);
  const usage = command.usage.map((form) => `  ${program} ${form}`.trimEnd()).join("\n");
  const notes = command.notes === undefined ? [] : [`${command.notes.trimEnd()}\n`];
  const example = command.example ? `Example:\n  ${program} ${command.example}\n\n` : "";
  const head = `${program} - ${command.brief}\n\n${example}Usage:\n${usage}\n`;
  return [head, ...sections, ...notes].join("\n");
}

function optionText(name: string, flag: Flag): string {
  const short = flag.word ?? (flag.short === undefined ? undefined : `-${flag.short}`);
  const long = flag.arg === undefined ? `--${name}` : `--${name}=${flag.arg}`;
  const left = `  ${short === undefined ? "    " : `${short}, `}${long}`;
  const [first = "", ...rest] = wrap(flag.brief, lineWidth - briefColumn);
  const lead =
    left.length < briefColumn - 1
      ? left.padEnd(briefColumn) + first
      : `${left}\n${" ".repeat(briefColumn)}${first}`;
  return [lead, ...rest.map((line) => " ".repeat(briefColumn) + line)]
    .map((l) => `${l}\n`)
    .join("");
}

function wrap(text: string, width: number): readonly string[] {
  const lines: string[] = [];
  for (const word of text.split(" ")) {
    const last = lines.at(-1);
    if (last !== undefined && last.length + 1 + word.length <= width) {
      lines[lines.length - 1] = `${last} ${word}`;
    } else {
      lines.push(word);
    }
  }
  return lines;
}
