import { lstatSync, mkdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { ConfigError } from "../../core/base/errors.ts";
import { encodeText } from "../../core/wire/text.ts";
import { fileProblem } from "./file_problem.ts";

/** Creates all of the files or none. */
export function createFiles(
  directory: string,
  contents: Readonly<Record<string, string>>,
  modeOf: (name: string, text: string) => number = () => 0o600,
): void {
  const created: string[] = [];
  let path = directory;
  try {
    mkdirSync(directory, { recursive: true });
    for (const [name, text] of Object.entries(contents)) {
      path = join(directory, name);
      if (lstatSync(path, { throwIfNoEntry: false })) throw new Error("the file already exists");
      writeFileSync(path, "", { flag: "wx", mode: modeOf(name, text) });
      created.push(path);
      writeFileSync(path, encodeText(text));
    }
  } catch (error) {
    for (const file of created) rmSync(file);
    throw new ConfigError(`could not create "${path}": ${fileProblem(path, error).reason}`, {
      hint: "Choose another directory with -d.",
    });
  }
}
