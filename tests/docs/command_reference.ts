/** Generates the command reference from `--help`. Options and notes that commands share are printed once. */

import { isDeepStrictEqual } from "node:util";
import { type Command, type Flags, helpText } from "../../cmd/cli/options.ts";
import { describeCommands } from "../../cmd/main.ts";
import { code, table } from "./markdown.ts";

type Help = Pick<Command<Flags>, "brief" | "usage" | "flags" | "notes">;
type Entry = { readonly name: string; readonly classic?: string | undefined; readonly help: Help };

const entries: readonly Entry[] = (await describeCommands()).map(({ words, classic, command }) => ({
  name: ["pgpool", ...words].join(" "),
  classic,
  help: command,
}));

const PCP = "pgpool pcp ";

/** Commands that are described by their differences from another one. */
const BASES: Readonly<Record<string, string>> = {
  "pgpool serve": "pgpool",
  "pgpool watchdog info": "pgpool watchdog cli",
  "pgpool watchdog inform": "pgpool watchdog cli",
};

export function commandReference(): string {
  const general = entries.filter(({ name }) => !name.startsWith(PCP));
  const index = general.map(({ name, classic, help }) => [
    linkTo(name),
    classic === undefined ? "" : code(classic),
    help.brief,
  ]);
  return [
    "## General commands",
    table(["command", "Pgpool-II name", "description"], index),
    ...general.flatMap(generalSection),
    ...pcpSections(entries.filter(({ name }) => name.startsWith(PCP))),
  ].join("\n\n");
}

function generalSection({ name, help }: Entry): readonly string[] {
  const base = entries.find((entry) => entry.name === BASES[name]);
  if (base === undefined) {
    const { help: _, ...flags } = help.flags;
    return [`### ${name}`, helpBlock({ ...help, flags }, name)];
  }
  const missing = missingOptions(help, base.help);
  return [
    `### ${name}`,
    helpBlock(difference(help, base.help), name),
    `It also accepts the options of ${linkTo(base.name)}${missing === "" ? "" : `, except ${missing}`}.`,
  ];
}

/** Commands with the same options share a section. */
function pcpSections(commands: readonly Entry[]): readonly string[] {
  const common = commonHelp(commands.map(({ help }) => help));
  const wordOf = ({ name }: Entry) => name.slice(PCP.length);
  const rows = commands.map((entry) => [
    entry.help.usage
      .map((form) => code(`${wordOf(entry)}${form.replace("[OPTION]...", "")}`))
      .join(", "),
    entry.classic === undefined ? "" : code(entry.classic),
    entry.help.brief,
  ]);
  const byText = Map.groupBy(commands, ({ name, help }) => {
    const missing = missingOptions(help, common);
    return [
      helpBlock({ ...difference(help, common), usage: [] }, name),
      missing === "" ? "" : `It does not accept ${missing}.`,
    ]
      .join("\n\n")
      .trim();
  });
  return [
    "## PCP commands",
    helpBlock(common, "pgpool pcp"),
    table(["command", "Pgpool-II name", "description"], rows),
    ...[...byText]
      .filter(([text]) => text !== "")
      .map(([text, group]) => `### ${group.map(wordOf).join(", ")}\n\n${text}`),
  ];
}

/** The options and notes that most of the commands have. */
function commonHelp(commands: readonly Help[]): Help {
  const isCommon = (has: (help: Help) => boolean) =>
    commands.filter(has).length > commands.length / 2;
  const flags = commands
    .flatMap((help) => Object.entries(help.flags))
    .filter(([name, flag]) => isCommon((help) => isDeepStrictEqual(help.flags[name], flag)));
  const notes = [...new Set(commands.flatMap(paragraphsOf))].filter((paragraph) =>
    isCommon((help) => paragraphsOf(help).includes(paragraph)),
  );
  return helpOf(["COMMAND [OPTION]... [ARGUMENT]"], flags, notes);
}

function difference(help: Help, base: Help): Help {
  return helpOf(
    help.usage,
    Object.entries(help.flags).filter(([name, flag]) => !isDeepStrictEqual(base.flags[name], flag)),
    paragraphsOf(help).filter((paragraph) => !paragraphsOf(base).includes(paragraph)),
  );
}

const missingOptions = (help: Help, base: Help): string =>
  Object.keys(base.flags)
    .filter((name) => help.flags[name] === undefined)
    .map((name) => code(`--${name}`))
    .join(", ");

const paragraphsOf = ({ notes }: Help): readonly string[] => notes?.trimEnd().split("\n\n") ?? [];

const helpOf = (
  usage: readonly string[],
  flags: readonly (readonly [string, Flags[string]])[],
  paragraphs: readonly string[],
): Help => ({
  brief: "",
  usage,
  flags: Object.fromEntries(flags),
  ...(paragraphs.length === 0 ? {} : { notes: paragraphs.join("\n\n") }),
});

/** The help without its title, which the table of commands has. Empty if nothing else remains. */
function helpBlock(help: Help, name: string): string {
  const parts = helpText(help, name).trimEnd().split(/\n\n+/);
  const text = parts.slice(help.usage.length === 0 ? 2 : 1).join("\n\n");
  return text === "" ? "" : `\`\`\`text\n${text}\n\`\`\``;
}

const linkTo = (name: string): string => `[${name}](#${name.replaceAll(" ", "-")})`;
