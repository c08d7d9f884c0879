/** Generates the third-party notices from the installed dependencies and licenses/. */
import { existsSync, readdirSync, readFileSync, realpathSync } from "node:fs";
import { basename, dirname, join } from "node:path";

type Manifest = {
  readonly name: string;
  readonly version: string;
  readonly license?: string;
  readonly dependencies?: Readonly<Record<string, string>>;
};

export type BundledPackage = Manifest & { readonly directory: string };

/** Dependencies that contribute no code. The build fails if it bundles one. */
export const typesOnly: readonly string[] = ["strict-event-emitter-types"];

const read = (...path: string[]): string => readFileSync(join(...path), "utf8");

/** The direct and indirect dependencies. Does not use the lock file, which npm packages omit. */
export function bundledPackages(root: string): BundledPackage[] {
  const found = new Map([[root, JSON.parse(read(root, "package.json")) as Manifest]]);
  for (const [parent, { dependencies = {} }] of found) {
    for (const name of Object.keys(dependencies).filter((each) => !typesOnly.includes(each))) {
      const directory = findPackage(name, parent);
      found.set(directory, JSON.parse(read(directory, "package.json")));
    }
  }
  found.delete(root);
  return [...found].map(([directory, manifest]) => ({ ...manifest, directory }));
}

/** `import.meta.resolve` fails for a package that does not export its package.json. */
function findPackage(name: string, from: string): string {
  const directory = join(from, "node_modules", name);
  if (existsSync(directory)) return realpathSync(directory);
  if (dirname(from) === from) throw new Error(`package ${name} is not installed: run npm install`);
  return findPackage(name, dirname(from));
}

/** The packages that have a file among a bundle's `inputs`, but are not in `packages`. */
export function unlistedPackages(
  inputs: readonly string[],
  packages: readonly BundledPackage[],
): string[] {
  const names = inputs.flatMap(
    (path) => /.*node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(path)?.[1] ?? [],
  );
  return [...new Set(names)].filter((name) => !packages.some((each) => each.name === name));
}

export function thirdPartyNotices(root: string): string {
  const packages = bundledPackages(root);
  const title = ({ name, version, license = "see below" }: Manifest) =>
    `${name} ${version} (${license})`;
  const sections = packages.flatMap((each) =>
    licensePaths(root, each).map((path) => {
      const rule = "=".repeat(80);
      return `${rule}\n${title(each)}: ${basename(path, ".txt")}\n${rule}\n\n${read(path)}`;
    }),
  );
  const { webkit, tinycc } = process.versions;
  const preamble = read(root, "licenses/preamble.txt")
    .replace("@PACKAGES@", () => packages.map((each) => `  ${title(each)}`).join("\n"))
    .replace("@WEBKIT@", String(webkit))
    .replace("@TINYCC@", String(tinycc));
  return [preamble, ...sections].join("\n");
}

/** The package's own license files, then those that licenses/ has for it. */
function licensePaths(root: string, { name, license, directory }: BundledPackage): string[] {
  const list = (dir: string, pattern: RegExp) =>
    (existsSync(dir) ? readdirSync(dir) : [])
      .filter((file) => pattern.test(file))
      .sort()
      .map((file) => join(dir, file));
  const paths = [
    ...list(directory, /^((un)?licen[cs]e|copying|notice)/i),
    ...list(join(root, "licenses", name), /\.txt$/),
  ];
  // The Unlicense requires no notice.
  if (paths.length === 0 && license !== "Unlicense") {
    throw new Error(`package ${name} has no license file: add its text to licenses/${name}/`);
  }
  return paths;
}
