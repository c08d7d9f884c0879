/** The gate loads this before all tests, so that a property without a seed of its own gets the same cases each time. */
import * as fc from "fast-check";

const { FC_SEED } = process.env;
fc.configureGlobal({ seed: Number(FC_SEED ?? 20_261_122) });
// The JUnit report has only an error's message, not its cause.
fc.installGlobalPlugin(fc.defaultReporter({ includeErrorInReport: true }));
