import type { Command } from 'commander'
import { refuseCredentials } from '../datasets/storage/credentials.ts'
import { BUILT_IN_NAMES } from '../datasets/uri.ts'
import { flag, list, text } from './options.ts'
import { integer, number, type Parser } from './parse.ts'

export { type DataFlags, dataUri } from '../library/data-uri.ts'

const location: Parser<string> = (_, value) => {
  refuseCredentials(value)
  return value
}

export const DATA_HELP =
  'a file, folder, glob pattern or URL (s3://, https://, webhdfs://) with a table, images, arrays or text, ' +
  `or one of the built-in datasets ${BUILT_IN_NAMES.join(', ')} (docs/data.md)`

export function addDataOptions(command: Command): Command {
  return command
    .addOption(list('--label <column>', 'the column to predict; may be repeated for regression (default: label or target)', text))
    .addOption(list('--input <name=column>', "the column for one of the model's inputs, or a comma-separated list; may be repeated", text))
    .addOption(flag('--test-data <uri>', "the test split (default: the data's own, if it has one)", location))
    .addOption(flag('--test-fraction <f>', 'hold out this fraction of the samples as the test split', number({ from: 0, to: 0.99 })))
    .addOption(flag('--split-by <column>', 'hold out whole groups, such as patients, by this column (default fraction: 0.2)', text))
    .addOption(flag('--split-after <column[=value]>', 'hold out the latest samples by this column, or those after the value', text))
    .addOption(flag('--augment <preset>', 'random transforms for training images, such as cifar or imagenet (docs/images.md)', text))
    .addOption(flag('--tokenizer <file>', 'a Hugging Face tokenizer.json that splits text into tokens', location))
    .addOption(
      flag(
        '--ignore-label <n>',
        'leave this label, such as 255 or -100, out of the loss and the accuracy',
        integer(-(2 ** 31), 2 ** 31 - 1)
      )
    )
    .option('--skip-bad', 'skip files and samples that cannot be read, and report how many')
    .addOption(list('--data-option <name=value>', "an option of the data's format (docs/data.md); may be repeated", location))
}
