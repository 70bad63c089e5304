import { parquetWriteBuffer } from 'hyparquet-writer'
import { type CsvValue, formatCsv } from '../../../common/text/index.ts'
import { summariseHistogram } from '../../simulator/index.ts'
import type { RunResult } from '../types.ts'

/** Returns one row per run. The column names are part of the released file format. */
export function rows(results: readonly RunResult[]): Record<string, CsvValue>[] {
  const hasConditions = results.some(({ spec }) => spec.condition !== undefined)
  const hasBaselines = results.some(({ spec }) => spec.baselineFor !== undefined)
  return results.map(r => {
    const staleness = summariseHistogram(r.staleness)
    const stale = staleness.count > 0
    return {
      run: r.spec.id,
      purpose: r.spec.purpose,
      rate: r.spec.rate,
      mode: r.spec.mode,
      label: r.spec.label,
      strategy: r.spec.strategy,
      options: JSON.stringify(r.spec.options),
      model: r.spec.model,
      data: r.spec.data,
      trainers: r.spec.trainers,
      batch: r.spec.batch,
      delay: r.spec.delay,
      network: r.spec.network,
      seed: r.spec.seed,
      lr: r.spec.args === undefined ? r.spec.lr : null,
      samples: r.samples,
      updates: r.updates,
      time_ms: r.time,
      bytes: r.bytes,
      messages: r.messages ?? null,
      loss: r.loss ?? null,
      accuracy: r.accuracy ?? null,
      worst_accuracy: r.worstAccuracy ?? null,
      time_to_target_ms: r.timeToTarget ?? null,
      diverged: r.diverged,
      incomplete: r.incomplete,
      churned: r.churned,
      staleness_mean: stale ? staleness.mean : null,
      staleness_p95: stale ? staleness.p95 : null,
      staleness_p99: stale ? staleness.p99 : null,
      staleness_max: stale ? staleness.max : null,
      share_compute: r.utilisation?.compute ?? null,
      share_exchange: r.utilisation?.exchange ?? null,
      share_idle: r.utilisation?.idle ?? null,
      trace: r.hash ?? null,
      wall_s: r.wall,
      gradmesh: r.versions.gradmesh,
      code: r.versions.code,
      onnxruntime: r.versions.onnxruntime,
      node: r.versions.node,
      machine: r.machine ?? null,
      ...(hasConditions && { condition: r.spec.condition ?? null }),
      ...(r.spec.args && { args: JSON.stringify(r.spec.args), score: r.score ?? null }),
      ...(hasBaselines && { baseline_for: r.spec.baselineFor ?? null })
    }
  })
}

/** The results as CSV (RFC 4180), with one line per run. Text never becomes a spreadsheet formula, and numbers stay numbers. */
export function csv(results: readonly RunResult[]): string {
  return formatCsv(rows(results))
}

/** The results as Parquet, with the same rows and columns as the CSV. */
export const parquet = (results: readonly RunResult[]): Uint8Array => parquetOf(rows(results))

export function parquetOf(table: readonly Record<string, CsvValue>[]): Uint8Array {
  const columnData = Object.keys(table[0] ?? {}).map(name => {
    const data = table.map(row => row[name] ?? null)
    const present = data.find(value => value !== null)
    const type = typeof present === 'number' ? 'DOUBLE' : typeof present === 'boolean' ? 'BOOLEAN' : 'STRING'
    return { name, data, type: type as 'DOUBLE' | 'BOOLEAN' | 'STRING' }
  })
  return new Uint8Array(parquetWriteBuffer({ columnData }))
}
