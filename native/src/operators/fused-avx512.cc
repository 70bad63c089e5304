#define TABLE avx512Kernels
#define LANES 16
#include "implementation.h"
