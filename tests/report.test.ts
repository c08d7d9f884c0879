import { describe, expect, test } from "bun:test";
import {
  afterRetry,
  describeRetry,
  readReport,
  retryableFiles,
  type StepResult,
  totals,
} from "./report.ts";

const suite = (file: string, cases: string) =>
  `<testsuite name="${file}" file="${file}" tests="1">${cases}</testsuite>`;
const report = (totals: string, ...suites: string[]) =>
  `<?xml version="1.0"?>\n<testsuites name="bun test" ${totals}>\n${suites.join("\n")}\n</testsuites>`;

const passing = '<testcase name="a" time="0" file="a.test.ts" />';
const skipping =
  '<testcase name="b &lt;1&gt; &quot;x&quot;" time="0">\n      <skipped />\n</testcase>';

describe("readReport()", () => {
  test("sums passed, failed and skipped, and names what was skipped", () => {
    const xml = report(
      'tests="5" assertions="9" failures="1" skipped="1"',
      suite("a.test.ts", passing + skipping),
    );
    expect(readReport(xml, { files: ["a.test.ts"], ok: false })).toEqual({
      passed: 3,
      failed: 1,
      skipped: 1,
      notes: ['skipped: b <1> "x"'],
      failing: new Map(),
      firstFailures: new Map(),
      hasTimeout: false,
    });
  });

  test("counts failures in each file, once for all its nested suites", () => {
    const failing = (file: string, failures: number) => {
      const inner = `    <testsuite name="inner" file="${file}" failures="${failures}" />`;
      return `  <testsuite name="x" file="${file}" tests="4" failures="${failures}">\n${inner}\n  </testsuite>`;
    };
    const xml = report('tests="8" failures="3" skipped="0"', failing("a", 0), failing("b", 3));
    const result = readReport(xml, { files: ["a", "b", "c"], ok: false });
    expect(result.failing).toEqual(new Map(Object.entries({ b: 3, c: 1 })));
    expect(result.failed).toBe(4);
  });

  const failed = (message: string) =>
    `<testcase name="b" classname="group" file="a.test.ts">\n<failure type="Error" message="${message}" /></testcase>`;
  const notesOf = (cases: string) =>
    readReport(report("", suite("a.test.ts", cases)), { files: [], ok: false }).notes;

  test("repeats the title and error of a failed test", () => {
    expect(notesOf(passing + failed("x &lt; 1&#10;&#10;y"))).toEqual([
      "a.test.ts > group > b",
      "  | x < 1",
      "  | y",
    ]);
  });

  test("keeps both ends of a long error, and bounds the summary", () => {
    const message = `first&#10;${`${"x".repeat(500)}&#10;`.repeat(100)}last`;
    const notes = notesOf(failed(message));
    expect([notes[1], notes.at(-1)]).toEqual(["  | first", "  | last"]);
    expect(notesOf(failed(message).repeat(30)).join("\n").length).toBeLessThan(16_000);
  });

  test("a file that did not load is a failure although the report does not know it", () => {
    const xml = report('tests="1" failures="0" skipped="0"', suite("a.test.ts", passing));
    const result = readReport(xml, { files: ["a.test.ts", "b.test.ts"], ok: false });
    expect(result).toMatchObject({ passed: 1, failed: 1, notes: ["no tests ran in b.test.ts"] });
  });

  test("a nonzero exit without a failed test is a failure", () => {
    const xml = report('tests="1" failures="0" skipped="0"', suite("a.test.ts", passing));
    expect(readReport(xml, { files: ["a.test.ts"], ok: false }).failed).toBe(1);
  });

  test("a report that is empty counts each file as failed", () => {
    expect(readReport("", { files: ["a.test.ts", "b.test.ts"], ok: true }).failed).toBe(2);
  });
});

describe("a retry", () => {
  const result = (passed: number, failing: Record<string, number>): StepResult => ({
    passed,
    failed: Object.values(failing).reduce((sum, count) => sum + count, 0),
    skipped: 0,
    notes: [],
    failing: new Map(Object.entries(failing)),
  });

  test("is limited to three files, all of them retryable", () => {
    const isRetryable = (file: string) => file !== "unlisted";
    expect(retryableFiles(result(9, {}), isRetryable)).toEqual([]);
    expect(retryableFiles(result(9, { a: 5, b: 1, c: 1 }), isRetryable)).toEqual(["a", "b", "c"]);
    expect(retryableFiles(result(9, { a: 1, b: 1, c: 1, d: 1 }), isRetryable)).toEqual([]);
    expect(retryableFiles(result(9, { a: 1, unlisted: 1 }), isRetryable)).toEqual([]);
  });

  test.each([
    ['type="TimeoutError"', []],
    ['type="Error" message="no ReadyForQuery within 10000 ms; so far: 2"', []],
    ['type="Error" message="waited 10000 ms in vain for the condition"', []],
    ['type="AssertionError" message="Expected: 1"', ["a"]],
  ])("never follows a timeout: %s", (failure, files) => {
    const testcase = `<testcase name="b"><failure ${failure} /></testcase>`;
    const xml = report("", `  <testsuite name="a" file="a" failures="1">${testcase}</testsuite>`);
    expect(retryableFiles(readReport(xml, { files: ["a"], ok: false }), () => true)).toEqual(files);
  });

  test("that passes counts as passed", () => {
    expect(afterRetry(result(9, { a: 2, b: 1 }), "a", result(5, {}))).toEqual(result(11, { b: 1 }));
  });

  test.each([
    ["passed on retry", result(5, {})],
    ["failed again", result(4, { a: 1 })],
  ])("is reported with the first failure of its file: %s", (outcome, retry) => {
    const failed = (file: string, ...names: string[]) => {
      const cases = names.map(
        (name) =>
          `<testcase name="${name}" file="${file}"><failure message="${name} is wrong" /></testcase>`,
      );
      return `  <testsuite name="${file}" file="${file}" failures="${names.length}">${cases.join("")}</testsuite>`;
    };
    // The step's own notes omit the errors after the fourth.
    const xml = report("", failed("b", "1", "2", "3", "4"), failed("a", "x", "y"));
    const first = readReport(xml, { files: ["a", "b"], ok: false });
    expect(describeRetry(first, "a", retry).split("\n")).toEqual([
      `retried: a (2 failed, then ${outcome})`,
      "  a > x",
      "    | x is wrong",
    ]);
  });

  test("that fails again, skips or runs nothing changes nothing", () => {
    const first = result(9, { a: 2 });
    expect(afterRetry(first, "a", result(4, { a: 1 }))).toBe(first);
    expect(afterRetry(first, "a", { ...result(4, {}), skipped: 1 })).toBe(first);
    expect(afterRetry(first, "a", result(0, {}))).toBe(first);
  });
});

test("totals() is the last line of the gate", () => {
  expect(totals({ passed: 1, failed: 2, skipped: 3 })).toBe("1 passed, 2 failed, 3 skipped");
});
