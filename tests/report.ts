/** Summarizes the JUnit report of `bun test`. */

export type Tally = { readonly passed: number; readonly failed: number; readonly skipped: number };

export type StepResult = Tally & {
  /** Sentences for the reader: files without a result, and skipped tests. */
  readonly notes: readonly string[];
  /** The number of failures in each file with any. */
  readonly failing: ReadonlyMap<string, number>;
};

export const failure = (note: string): StepResult => ({
  passed: 0,
  failed: 1,
  skipped: 0,
  notes: [note],
  failing: new Map(),
});

/** Files are not repeated when more of them have failed, as this is no coincidence. */
const mostUnsteady = 3;

/**
 * The mark of a test file whose failures may mean lost or different rows. One such failure is a fault,
 * whatever a second run shows. The mark is a line of its own, with the reason.
 */
const noSecondRun = /^\/\/ No second run: \S/m;

/** The files that are repeated alone: only a few, and none with the mark in its `textOf`. */
export function retryableFiles(
  first: StepResult,
  textOf: (file: string) => string,
): readonly string[] {
  const files = [...first.failing.keys()];
  const chance =
    files.length <= mostUnsteady && !files.some((file) => noSecondRun.test(textOf(file)));
  return chance ? files : [];
}

/** The result of `first` after `file` was repeated. Its failures count as passed if `again` has none. */
export function afterRetry(first: StepResult, file: string, again: StepResult): StepResult {
  const mended = first.failing.get(file) ?? 0;
  if (mended === 0 || again.failed > 0 || again.skipped > 0 || again.passed === 0) return first;
  return {
    ...first,
    passed: first.passed + mended,
    failed: first.failed - mended,
    notes: [...first.notes, `unsteady: ${file} failed ${mended} and passed in a second run, alone`],
    failing: new Map([...first.failing].filter(([name]) => name !== file)),
  };
}

export function totals(tally: Tally): string {
  return `${tally.passed} passed, ${tally.failed} failed, ${tally.skipped} skipped`;
}

/**
 * Sums up the report. `files` were to run, and `ok` is whether the run has ended with 0. A file that could
 * not be loaded is missing in the report, and counts as one failure. So does a failed run without a failed
 * test.
 */
export function readReport(
  xml: string,
  run: { readonly files: readonly string[]; readonly ok: boolean },
): StepResult {
  const totals = /<testsuites [^>]*>/.exec(xml)?.[0] ?? "";
  const count = (name: string) => Number(new RegExp(` ${name}="(\\d+)"`).exec(totals)?.[1] ?? 0);
  const reported = new Set(
    [...xml.matchAll(/<testsuite [^>]*? file="([^"]+)"/g)].map(([, file = ""]) =>
      unescapeXml(file),
    ),
  );
  const silent = run.files.filter((file) => !reported.has(file));
  const failing = new Map(silent.map((file) => [file, 1]));
  for (const [, file = "", failed] of xml.matchAll(
    /^ {2}<testsuite [^>]*? file="([^"]+)"[^>]*? failures="([1-9]\d*)"/gm,
  )) {
    failing.set(unescapeXml(file), Number(failed));
  }
  const skips = [...xml.matchAll(/<testcase name="([^"]*)"[^>]*>\s*<skipped/g)];
  const failures = count("failures") + silent.length;
  return {
    passed: count("tests") - count("failures") - count("skipped"),
    failed: failures === 0 && !run.ok ? 1 : failures,
    skipped: count("skipped"),
    notes: [
      ...silent.map((file) => `no tests ran in ${file}`),
      ...skips.map(([, title = ""]) => `skipped: ${unescapeXml(title)}`),
    ],
    failing,
  };
}

function unescapeXml(text: string): string {
  const names: Readonly<Record<string, string>> = {
    lt: "<",
    gt: ">",
    quot: '"',
    apos: "'",
    amp: "&",
  };
  return text.replace(/&(\w+);/g, (whole, name: string) => names[name] ?? whole);
}
