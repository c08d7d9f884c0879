/** Summarizes the JUnit report of `bun test`. */

export type Counts = { readonly passed: number; readonly failed: number; readonly skipped: number };

export type StepResult = Counts & {
  /** Lines for the summary: files without a result, and failed and skipped tests. */
  readonly notes: readonly string[];
  /** The number of failures in each file with any. */
  readonly failing: ReadonlyMap<string, number>;
  /** The title and error of the first failed test in each file. */
  readonly firstFailures?: ReadonlyMap<string, readonly string[]>;
  /** Whether a test hung. A retry could hide a deadlock. */
  readonly hasTimeout?: boolean;
};

export const failure = (note: string): StepResult => ({
  passed: 0,
  failed: 1,
  skipped: 0,
  notes: [note],
  failing: new Map(),
});

/** More failed files than this indicate a bug, not load. */
const maxRetriedFiles = 3;
/** Limits of the summary, for each step. */
const maxTitles = 20;
const maxErrors = 4;
const maxLineLength = 200;

/** The files to retry: none if the step would fail anyway. */
export function retryableFiles(
  first: StepResult,
  isRetryable: (file: string) => boolean,
): readonly string[] {
  if (first.hasTimeout) return [];
  const files = [...first.failing.keys()];
  return files.length <= maxRetriedFiles && files.every(isRetryable) ? files : [];
}

/** The result of `first` after `file` was retried. Its failures count as passed if `retry` has none. */
export function afterRetry(first: StepResult, file: string, retry: StepResult): StepResult {
  const recovered = first.failing.get(file) ?? 0;
  if (recovered === 0 || !hasPassed(retry)) return first;
  return {
    ...first,
    passed: first.passed + recovered,
    failed: first.failed - recovered,
    failing: new Map([...first.failing].filter(([name]) => name !== file)),
  };
}

/** The summary of a retry: its outcome, and the failure that caused it. */
export function describeRetry(first: StepResult, file: string, retry: StepResult): string {
  const outcome = hasPassed(retry) ? "passed on retry" : "failed again";
  const cause = first.firstFailures?.get(file) ?? ["no test result was reported"];
  return [`retried: ${file} (${first.failing.get(file)} failed, then ${outcome})`, ...cause].join(
    "\n  ",
  );
}

const hasPassed = ({ passed, failed, skipped }: Counts): boolean =>
  passed > 0 && failed === 0 && skipped === 0;

export function totals(counts: Counts): string {
  return `${counts.passed} passed, ${counts.failed} failed, ${counts.skipped} skipped`;
}

/**
 * Sums up one or more concatenated reports. `files` were to run, and `ok` is whether the run exited with status 0. A file that could
 * not be loaded is missing in the report, and counts as one failure. So does a failed run without a failed
 * test.
 */
export function readReport(
  xml: string,
  run: { readonly files: readonly string[]; readonly ok: boolean },
): StepResult {
  const totals = xml.match(/<testsuites [^>]*>/g) ?? [];
  const count = (name: string) =>
    totals.reduce((sum, tag) => sum + Number(attribute(tag, name)), 0);
  const reported = new Set(
    [...xml.matchAll(/<testsuite [^>]*? file="([^"]+)"/g)].map(([, file = ""]) =>
      unescapeXml(file),
    ),
  );
  const unreported = run.files.filter((file) => !reported.has(file));
  const failing = new Map(unreported.map((file) => [file, 1]));
  for (const [, file = "", failed] of xml.matchAll(
    /^ {2}<testsuite [^>]*? file="([^"]+)"[^>]*? failures="([1-9]\d*)"/gm,
  )) {
    failing.set(unescapeXml(file), Number(failed));
  }
  const skips = [...xml.matchAll(/<testcase name="([^"]*)"[^>]*>\s*<skipped/g)];
  const failures = count("failures") + unreported.length;
  const failedTests = readFailedTests(xml);
  return {
    passed: count("tests") - count("failures") - count("skipped"),
    failed: failures === 0 && !run.ok ? 1 : failures,
    skipped: count("skipped"),
    notes: [
      ...unreported.map((file) => `no tests ran in ${file}`),
      ...describeFailures(failedTests),
      ...skips.map(([, title = ""]) => `skipped: ${unescapeXml(title)}`),
    ],
    failing,
    firstFailures: new Map(
      failedTests.toReversed().map(({ file, title, error }) => [file, [title, ...error]]),
    ),
    hasTimeout: hasTimeout(xml),
  };
}

/** The timeouts of `bun test`, of the harness, and of drivers and servers. */
const timeoutPattern =
  /TimeoutError|timed out|within \d+ ms|waited \d+ ms|(read|statement|lock) timeout/i;

const hasTimeout = (xml: string): boolean =>
  [...xml.matchAll(/<failure[^>]*>/g)].some(([tag]) => timeoutPattern.test(tag));

type FailedTest = {
  readonly file: string;
  readonly title: string;
  readonly error: readonly string[];
};

function readFailedTests(xml: string): FailedTest[] {
  const failures = [...xml.matchAll(/<testcase( [^>]*)>\s*<failure([^>]*)>/g)];
  return failures.map(([, test = "", error = ""]) => {
    const names = ["file", "classname", "name"].map((name) => attribute(test, name));
    return {
      file: attribute(test, "file"),
      title: names.filter(Boolean).join(" > "),
      error: excerpt(attribute(error, "message")).map((line) => `  | ${line}`),
    };
  });
}

/** CI may keep only the end of the output, so the summary repeats a bounded part of each error. */
const describeFailures = (tests: readonly FailedTest[]): string[] =>
  tests
    .slice(0, maxTitles)
    .flatMap(({ title, error }, index) => (index < maxErrors ? [title, ...error] : [title]));

/** The first and last lines of a text. */
export function excerpt(text: string, maxLines = 16): string[] {
  const lines = text.split("\n").filter((line) => line.trim() !== "");
  const excess = lines.length - maxLines;
  if (excess > 0) lines.splice(maxLines / 2, excess, `(${excess} lines omitted)`);
  return lines.map((line) => line.slice(0, maxLineLength));
}

const attribute = (tag: string, name: string): string =>
  unescapeXml(new RegExp(` ${name}="([^"]*)"`).exec(tag)?.[1] ?? "");

function unescapeXml(text: string): string {
  const names: Readonly<Record<string, string>> = {
    lt: "<",
    gt: ">",
    quot: '"',
    apos: "'",
    amp: "&",
  };
  return text.replace(/&(#\d+|\w+);/g, (whole, name: string) =>
    name.startsWith("#") ? String.fromCodePoint(Number(name.slice(1))) : (names[name] ?? whole),
  );
}
