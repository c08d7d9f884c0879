import { describe, expect, test } from "bun:test";
import {
  cell,
  percentile,
  ratios,
  renderCapacityReport,
  renderDeployedReport,
  renderReport,
  spread,
  type WorkloadResult,
} from "./table.ts";

describe("spread()", () => {
  test.each([
    [[3, 1, 2], { median: 2, min: 1, max: 3 }],
    [[4, 1, 2, 3], { median: 2.5, min: 1, max: 4 }],
    [[7], { median: 7, min: 7, max: 7 }],
    [[Number.NaN, 2], { median: 2, min: 2, max: 2 }],
    [[], undefined],
  ])("of %j is %j", (values, expected) => {
    expect(spread(values)).toEqual(expected as ReturnType<typeof spread>);
  });
});

test.each([
  [0.5, 50],
  [0.99, 99],
  [1, 100],
  [0, 1],
])("percentile() %d of 1 to 100 is %d", (share, expected) => {
  const values = Array.from({ length: 100 }, (_, i) => 100 - i);
  expect(percentile(values, share)).toBe(expected);
});

const result: WorkloadResult = {
  name: "simple c=1",
  rounds: new Map([
    [
      "pgpool",
      [
        { rate: 90, cpuUs: 10, primaryCpuUs: 60 },
        { rate: 220, cpuUs: 30, primaryCpuUs: 90 },
      ],
    ],
    [
      "PgBouncer",
      [
        { rate: 100, cpuUs: 20, primaryCpuUs: 30 },
        { rate: 200, cpuUs: 20, primaryCpuUs: 30 },
      ],
    ],
  ]),
  failures: new Map([["Pgpool-II", "exit 1"]]),
};

test("ratios() pairs by round, so that a slow minute does not count against one side", () => {
  expect(ratios(result, "rate", "pgpool", "PgBouncer")).toEqual({ median: 1, min: 0.9, max: 1.1 });
  expect(ratios(result, "rate", "pgpool", "Pgpool-II")).toBeUndefined();
});

test("cell() shows a dash for what was not measured", () => {
  expect(cell(undefined)).toBe("–");
  expect(cell({ median: 1, min: 0.5, max: 1.25 })).toBe("1.00 (0.50–1.25)");
});

test("renderReport() has columns for each measured peer and lists failures", () => {
  const report = renderReport([result], "pgpool", ["pgpool", "PgBouncer", "Pgpool-II"]);
  expect(report).toContain(
    "| Workload | Throughput vs PgBouncer | Server CPU vs PgBouncer | Pooler CPU vs PgBouncer | pgpool tps |",
  );
  expect(report).toContain(
    "| simple c=1 | 1.00 (0.90–1.10) | 2.50 (2.00–3.00) | 1.00 (0.50–1.50) | 155 (90–220) |",
  );
  expect(report).toContain("* simple c=1 failed with Pgpool-II: exit 1");
});

test("renderDeployedReport() pairs CPU ratios and added latency by round", () => {
  const sample = (primaryCpuUs: number, readMedianMs: number, standbyPercent = 0) => ({
    rate: 100,
    cpuUs: 10,
    primaryCpuUs,
    standbyPercent,
    readMedianMs,
    readP95Ms: 2 * readMedianMs,
  });
  const rounds = new Map([
    ["split", [sample(10, 2, 80), sample(40, 7, 90)]],
    ["single", [sample(50, 1), sample(100, 4)]],
    ["PgBouncer", [sample(50, 1), sample(100, 1)]],
  ]);
  const report = renderDeployedReport([{ ...result, name: "orm", rounds }], "PgBouncer", "single");
  expect(report).toContain("| 0.30 (0.20–0.40) | 85 (80–90) | 100 (100–100) |");
  expect(report).toContain(
    "| orm | split | 4.50 (2.00–7.00) | 9.00 (4.00–14.00) | 2.00 (1.00–3.00) | 4.00 (2.00–6.00) |",
  );
  expect(report).toContain("* orm failed with Pgpool-II: exit 1");
});

test("renderCapacityReport() has a row of ratios for each pooler except the peer", () => {
  const sample = (rate: number) => [
    { rate, medianMs: 1000 / rate, p99Ms: 50, cpuUs: 10, standbyPercent: 0 },
  ];
  const rounds = new Map([
    ["pgpool", sample(200)],
    ["baseline", sample(50)],
    ["PgBouncer", sample(100)],
  ]);
  const report = renderCapacityReport([{ ...result, name: "named", rounds }], "PgBouncer");
  expect(report).toContain("| named | pgpool | 2.00 (2.00–2.00) | 0.50 (0.50–0.50) | 1.00 ");
  expect(report).toContain("| named | baseline | 0.50 (0.50–0.50) | 2.00 (2.00–2.00) | 1.00 ");
  expect(report).not.toContain("| PgBouncer |");
});
