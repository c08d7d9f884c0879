import { expect, test } from "bun:test";
import { regenerated, sections } from "./generated_sections.ts";

for (const section of sections) {
  test(`${section.page}: "${section.name}" is up to date; otherwise run npm run docs`, () => {
    const { actual, expected } = regenerated(section);
    expect(actual).toBe(expected);
  });
}
