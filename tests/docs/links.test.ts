import { expect, test } from "bun:test";
import { existsSync } from "node:fs";
import { dirname, join, normalize } from "node:path";
import { type Found, locationOf, pages, root } from "./manual.ts";

const byPath = new Map(pages.map((page) => [page.path, page]));
const isOutside = ({ text }: Found): boolean => /^[a-z]+:/.test(text);

/** The file that a link leads to, as a path from the root. */
const targetOf = ({ page, text }: Found): string => {
  const [path = ""] = text.split("#");
  return path === "" ? page : normalize(join(dirname(page), path)).replace(/\/$/, "");
};

test("every link leads to a file that exists, and to a heading that it has", () => {
  const broken = pages
    .flatMap(({ links }) => links)
    .filter((link) => !isOutside(link))
    .filter((link) => {
      const anchor = link.text.split("#")[1];
      if (!existsSync(join(root, targetOf(link)))) return true;
      return anchor !== undefined && byPath.get(targetOf(link))?.anchors.has(anchor) !== true;
    });
  expect(broken.map((link) => `${locationOf(link)}: ${link.text}`)).toEqual([]);
});

test("every page can be reached from the README", () => {
  const reached = new Set(["README.md"]);
  for (const path of reached) {
    for (const link of byPath.get(path)?.links ?? []) {
      if (!isOutside(link) && byPath.has(targetOf(link))) reached.add(targetOf(link));
    }
  }
  const lost = pages.map(({ path }) => path).filter((path) => !reached.has(path));
  expect(lost).toEqual(["ARCHITECTURE.md"]); // it is where people look for it, and leads on
});

test("introductory pages are short", () => {
  const lineCount = (path: string) => byPath.get(path)?.lineCount;
  expect(lineCount("README.md")).toBeLessThanOrEqual(150);
  expect(lineCount("docs/developing/architecture.md")).toBeLessThanOrEqual(150);
});
