/** Whether a lowercase name is that of a custom setting, such as `app.tenant`, in ASCII. */
export const isCustomName = (name: string | undefined): name is string =>
  /^[a-z_][a-z0-9_$]*(?:\.[a-z_][a-z0-9_$]*)+$/.test(name ?? "");
