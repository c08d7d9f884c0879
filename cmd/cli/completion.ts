/** `pgpool completion` generates shell completions and the man page from the option tables. */
import type { ClassicName } from "./classic_names.ts";
import { type Command, defineCommand, type Flags, helpText } from "./options.ts";

export type CommandSpec = Pick<Command<Flags>, "name" | "brief" | "usage" | "flags"> & {
  readonly notes?: string;
};
export type CommandEntry = {
  /** The subcommand path after `pgpool`. */
  readonly words: readonly string[];
  /** The equivalent Pgpool-II program name. */
  readonly classic?: ClassicName | undefined;
  readonly command: CommandSpec;
};

type Writer = (commands: readonly CommandEntry[]) => string;

const optionsOf = ({ flags }: CommandSpec): readonly string[] =>
  Object.keys(flags).map((name) => `--${name}`);

/** Subcommands by parent command. The key "" is the top level. */
function nextWords(commands: readonly CommandEntry[]): ReadonlyMap<string, readonly string[]> {
  const found = new Map<string, Set<string>>([["", new Set(["help", "version", "check", "stop"])]]);
  for (const { words } of commands) {
    for (const [at, word] of words.entries()) {
      const before = words.slice(0, at).join(" ");
      found.set(before, (found.get(before) ?? new Set()).add(word));
    }
  }
  return new Map([...found].map(([before, next]) => [before, [...next]]));
}

/** Completion candidates (subcommands and options) by parent command. */
function choices(commands: readonly CommandEntry[]): ReadonlyMap<string, readonly string[]> {
  const all = new Map(nextWords(commands));
  for (const { words, command } of commands) {
    const key = words.join(" ");
    all.set(key, [...(all.get(key) ?? []), ...optionsOf(command)]);
  }
  return all;
}

const classicPrograms = (commands: readonly CommandEntry[]) =>
  commands.flatMap(({ classic, command }) => (classic === undefined ? [] : [{ classic, command }]));

const bash: Writer = (commands) => {
  const cases = [...choices(commands)]
    .sort(([a], [b]) => b.length - a.length)
    .map(
      ([before, next]) =>
        `    ${before === "" ? "" : `"${before}"`}*) words="${next.join(" ")}" ;;`,
    );
  return `# completion of pgpool for bash
_pgpool() {
  local words current="\${COMP_WORDS[COMP_CWORD]}"
  case "\${COMP_WORDS[*]:1:COMP_CWORD-1}" in
${cases.join("\n")}
  esac
  COMPREPLY=($(compgen -W "$words" -- "$current"))
}
complete -o default -F _pgpool pgpool
${classicPrograms(commands)
  .map(
    ({ classic, command }) =>
      `complete -o default -W "${optionsOf(command).join(" ")}" ${classic}\n`,
  )
  .join("")}`;
};

const zsh: Writer = (commands) => {
  const cases = [...choices(commands)]
    .sort(([a], [b]) => b.length - a.length)
    .map(
      ([before, next]) =>
        `  ${before === "" ? "" : `"${before}"`}*) compadd -- ${next.join(" ")} ;;`,
    );
  const classics = classicPrograms(commands);
  const classicCases = classics.map(
    ({ classic, command }) => `  ${classic}) compadd -- ${optionsOf(command).join(" ")} ;;`,
  );
  return `#compdef ${["pgpool", ...classics.map(({ classic }) => classic)].join(" ")}
case "$service" in
${classicCases.join("\n")}
  *)
case "\${words[2,CURRENT-1]}" in
${cases.join("\n")}
esac ;;
esac
_files
`;
};

const quoted = (text: string): string => `'${text.replaceAll("'", "\\'")}'`;

const fish: Writer = (commands) => {
  const optionLines = ({ flags }: CommandSpec): readonly string[] =>
    Object.entries(flags).map(([name, { short, brief, arg }]) => {
      const shortOption = short === undefined ? "" : ` -s ${quoted(short)}`;
      const requiresArg = arg === undefined ? "" : " -r";
      return `-l ${name}${shortOption}${requiresArg} -d ${quoted(brief)}`;
    });
  const lines = commands.flatMap(({ words, classic, command }) => {
    const before = words.slice(0, -1);
    const seen = (all: readonly string[]) =>
      all.length === 0
        ? "__fish_use_subcommand"
        : all.map((word) => `__fish_seen_subcommand_from ${word}`).join("; and ");
    const word = words.at(-1);
    const subcommand =
      word === undefined
        ? []
        : [`-n ${quoted(seen(before))} -a ${word} -d ${quoted(command.brief)}`];
    const all = optionLines(command);
    const options = all.map((line) => `-n ${quoted(seen(words))} ${line}`);
    const classics =
      classic === undefined ? [] : all.map((line) => `complete -c ${classic} ${line}\n`);
    return [
      ...[...subcommand, ...options].map((line) => `complete -c pgpool ${line}\n`),
      ...classics,
    ];
  });
  return `# completion of pgpool for fish\n${lines.join("")}`;
};

/** In roff a backslash is a command, and so is a dot that begins a line. */
const roff = (text: string): string =>
  text
    .replaceAll("\\", "\\e")
    .replaceAll("-", "\\-")
    .replace(/^([.'])/gm, "\\&$1");

const man: Writer = (commands) => {
  const sections = commands.map(({ words, command }) => {
    const name = ["pgpool", ...words].join(" ");
    const help = helpText(command, name);
    return `.SH ${roff(name.toUpperCase())}\n.nf\n${roff(help.trimEnd())}\n.fi\n`;
  });
  const head = `.TH PGPOOL 1
.SH NAME
pgpool \\- connection pooling, load balancing and failover for PostgreSQL
`;
  return head + sections.join("");
};
const writers = { bash, zsh, fish, man } as const satisfies {
  readonly [name: string]: Writer;
};

const flags = { help: { short: "?", brief: "print this help" } } as const;

export const completionCommand = (
  loadCommands: () => Promise<readonly CommandEntry[]>,
): Command<typeof flags> =>
  defineCommand({
    name: "pgpool completion",
    brief: "print completions for a shell, or the manual page",
    usage: ["bash|zsh|fish|man"],
    flags,
    misuse: { show: "hint", to: "stderr", exitCode: 2 },
    async run(_values, [format = ""], call) {
      const write = Object.hasOwn(writers, format)
        ? writers[format as keyof typeof writers]
        : undefined;
      if (write === undefined) {
        call.err(`${call.program}: expected one of ${Object.keys(writers).join(", ")}\n`);
        return 2;
      }
      call.out(write(await loadCommands()));
      return 0;
    },
  });
