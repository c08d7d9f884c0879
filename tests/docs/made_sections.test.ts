import { expect, test } from "bun:test";
import { renewed, sections } from "./made_sections.ts";

for (const section of sections) {
  test(`${section.page}: "${section.name}" is up to date; otherwise run npm run docs`, () => {
    const { is, ought } = renewed(section);
    expect(is).toBe(ought);
  });
}
