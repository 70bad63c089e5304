import { csvFormat } from './csv.ts'
import { jsonFormat } from './json.ts'
import { parquetFormat } from './parquet.ts'
import type { Format } from './types.ts'

/** All file formats, in the order in which they are tried on a bare path. */
export const formats: readonly Format[] = [parquetFormat, csvFormat, jsonFormat]
