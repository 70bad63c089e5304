// Scans a delimited file, and decides whether its quotes enclose cells. Many TSV files have no quoting, so a quote in them is just text.
import { MalformedError } from '../../../common/index.ts'
import type { FileEntry } from '../../storage/types.ts'
import { counted } from '../tables/common.ts'
import { scanText, type TextForm } from '../tables/text-source.ts'
import type { IndexContext } from '../types.ts'
import { CsvScan } from './scan.ts'
import type { SniffOptions } from './sniff.ts'

const UNQUOTED = 'read quotes as ordinary characters, because they would join rows; --data-option quote=double changes that'

/**
 * A file with tabs is read without quoting if quotes break it or join its rows, provided that every line is then a whole row and that
 * most rows have no quoted cells.
 *
 * @param notes - receives what was guessed, as phrases that follow the file's name
 */
export async function scanFile(entry: FileEntry, form: TextForm, options: SniffOptions, notes: string[], context: IndexContext) {
  const attempt = async (settings: SniffOptions): Promise<{ scan: CsvScan; error?: MalformedError }> => {
    const scan = new CsvScan(entry.displayName, settings)
    try {
      await scanText(context.storage, entry, form, piece => scan.scan(piece), context.signal)
      return { scan }
    } catch (error) {
      if (error instanceof MalformedError) return { scan, error }
      throw error
    }
  }
  const { scan, error } = await attempt(options)
  const { table, merged } = scan
  const isOpen = options.quote === undefined && table !== undefined
  const hasTabs = table?.dialect.delimiter === '\t' || (table?.width === 1 && /\.tsv\b/i.test(entry.name))
  // With one column, any cell of several lines looks like joined rows.
  const joinsRows = isOpen && merged.count > 0 && table.width > 1
  const isMostlyQuoted = 2 * scan.quotedRows >= scan.rows.row
  if (isOpen && hasTabs && !isMostlyQuoted && (error || joinsRows)) {
    const plain = await attempt({ ...options, delimiter: '\t', quote: 'none' })
    if (!plain.error && plain.scan.rows.bad.length === 0 && (context.useNewTableRule?.() !== false || error)) {
      notes.push(UNQUOTED)
      return plain.scan
    }
  }
  if (error) throw error
  if (isOpen && table.dialect.quote === 'none') notes.push(UNQUOTED)
  if (joinsRows || (isOpen && hasTabs && merged.count > 0)) {
    notes.push(
      `quotes join lines that look like records in ${counted(merged.count, 'row')}, first in row ${merged.firstRow}; ` +
        'if quotes are ordinary characters in this file, pass --data-option quote=none'
    )
  }
  return scan
}
