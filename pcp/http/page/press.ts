/** Delays rendering during a click, which is lost if its button is replaced before the release. */

/** A native menu or a scrollbar may swallow the release event. */
const PRESS_MAX_MS = 10_000;

let press: PromiseWithResolvers<void> | undefined;
let timer: ReturnType<typeof setTimeout> | undefined;

export const untilReleased = async (): Promise<void> => await press?.promise;

function releaseAfter(delayMs: number): void {
  clearTimeout(timer);
  timer = setTimeout(() => {
    press?.resolve();
    press = undefined;
  }, delayMs);
}

function begin(): void {
  press ??= Promise.withResolvers();
  releaseAfter(PRESS_MAX_MS);
}

document.addEventListener("pointerdown", ({ button }) => button === 0 && begin());
document.addEventListener("keydown", ({ key }) => key === " " && begin());
// The timer runs after the click event, which follows these.
for (const name of ["pointerup", "pointercancel", "keyup"])
  document.addEventListener(name, () => releaseAfter(0));
