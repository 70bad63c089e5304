const LOG = /(^|\/)events\.out\.tfevents[^/]*$|\.(log|out|err|wandb)$|(^|\/)(logs?|metrics)\.(txt|csv|jsonl)$/

/** Logs grow all the time. They are copied as far as they go, and do not delay a snapshot. */
export function isLog(path: string): boolean {
  return LOG.test(path)
}
