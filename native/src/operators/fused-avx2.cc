#define TABLE avx2Kernels
#define LANES 8
#include "implementation.h"
