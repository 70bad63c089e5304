// The xlsx format: Excel workbooks. A sheet is converted to CSV, so the same rules find its header, titles and totals.
import type { FileEntry } from '../storage/types.ts'
import { storedSource } from './byte-source.ts'
import { type CsvDetails, csvFormat, indexDelimited } from './csv.ts'
import { splitFiles } from './split-files.ts'
import type { Format } from './types.ts'
import { openSheet } from './xlsx/workbook.ts'

/** Excel keeps a lock file, whose name starts with `~$`, beside an open workbook. */
const isWorkbook = (file: FileEntry) => /(^|\/)(?!~\$)[^/]*\.xls[xm]$/i.test(file.name)

export const xlsxFormat: Format<CsvDetails> = {
  name: 'xlsx',

  recognizes: listing => listing.files.some(isWorkbook),

  index(listing, context) {
    const { storage, options, signal } = context
    const name = options.text('sheet')
    return indexDelimited(listing, context, {
      splits: splitFiles(listing, listing.files.some(isWorkbook) ? isWorkbook : () => true, context),
      async formOf(entry, notes) {
        const sheet = await openSheet(storedSource(storage, entry, signal), name, notes, context)
        for (const note of notes) context.explain?.(`${entry.displayName}: ${note}`)
        return { sheet }
      },
      dialect: { delimiter: ',', quote: 'double' },
      decimal: '.'
    })
  },

  open: csvFormat.open
}
