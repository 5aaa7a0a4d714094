// Vectors of 16 floats, and multiplication of matrices that fit in the cache. All dimensions are
// multiples of 16. With USES_BF16, operands are rounded to bf16 and summed in fp32, as on a GPU.

#include <cstdint>
#include <cstring>
#include <vector>
#if USES_BF16
#include <immintrin.h>
#endif

constexpr int LANES = 16;
using Vector = float __attribute__((vector_size(4 * LANES), aligned(4), may_alias));
using Indices = int32_t __attribute__((vector_size(4 * LANES)));

inline Vector& vector_at(float* values) { return *reinterpret_cast<Vector*>(values); }
inline Vector broadcast(float value) { return value - Vector{}; }
inline Vector max(Vector a, Vector b) { return a > b ? a : b; }

inline float reduce(Vector x, auto combine) {
    Indices lanes = {0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15};
    for (int distance : {8, 4, 2, 1}) x = combine(x, __builtin_shuffle(x, lanes ^ distance));
    return x[0];
}
inline float sum_of(Vector x) { return reduce(x, [](Vector a, Vector b) { return a + b; }); }
inline float max_of(Vector x) { return reduce(x, [](Vector a, Vector b) { return max(a, b); }); }

// exp(x) = 2^n exp(r) with |r| <= log(2) / 2, by Taylor's series. It clamps x to [-60, 60].
inline Vector exp(Vector x) {
    x = -max(-max(x, broadcast(-60)), broadcast(-60));
    Indices biased = __builtin_convertvector(x * 1.442695f + 127.5f, Indices);
    Vector r = x - __builtin_convertvector(biased - 127, Vector) * 0.6931472f;
    Vector series = 1 + r * (1 + r * (1 / 2.f + r * (1 / 6.f + r * (1 / 24.f + r / 120))));
    return series * (Vector)(biased << 23);
}

// A view of a row-major matrix, or of its transpose.
struct Matrix {
    float* data;
    int num_rows, num_columns;
    int stride = num_columns;
    bool is_transposed = false;

    float* operator[](int row) const { return data + row * stride; }
    Matrix t() const { return {data, num_columns, num_rows, stride, !is_transposed}; }
    Matrix rows(int first, int count) const { return {(*this)[first], count, num_columns, stride}; }
    Matrix columns(int first, int count) const { return {data + first, num_rows, count, stride}; }
};

// Storage that starts at a cache line, and is reused by later calls.
struct Buffer {
    std::vector<float> storage;

    Matrix matrix(int num_rows, int num_columns) {
        size_t size = size_t(num_rows) * num_columns + LANES;
        if (storage.size() < size) storage.resize(size);
        size_t misalignment = reinterpret_cast<uintptr_t>(storage.data()) / sizeof(float) % LANES;
        return {storage.data() + LANES - misalignment, num_rows, num_columns};
    }
};

// The operands are packed into 32-bit words. A word holds WORD consecutive values along the inner
// dimension: `pack_along` takes them from one row, and `pack_across` from consecutive rows.
#if USES_BF16
constexpr int WORD = 2;

inline void pack_along(Vector values, float* words) {
    *reinterpret_cast<__m256_u*>(words) = (__m256)_mm512_cvtneps_pbh(values);
}

inline Vector pack_across(Vector first, Vector second) {
    using Bits = uint32_t __attribute__((vector_size(4 * LANES)));
    return (Vector)(((Bits)first + 0x8000) >> 16 | ((Bits)second + 0x8000) & 0xFFFF0000);
}

inline Vector multiply_add(Vector sum, Vector a, Vector b) {
    return _mm512_dpbf16_ps(sum, (__m512bh)a, (__m512bh)b);
}
#else
constexpr int WORD = 1;
inline void pack_along(Vector values, float* words) { vector_at(words) = values; }
inline Vector pack_across(Vector first, Vector) { return first; }
inline Vector multiply_add(Vector sum, Vector a, Vector b) { return sum + a * b; }
#endif

inline void transpose(Vector (&block)[LANES]) {
    Indices low = {0, 16, 1, 17, 2, 18, 3, 19, 4, 20, 5, 21, 6, 22, 7, 23};
#pragma GCC unroll 4
    for (int pass = 0; pass < 4; pass++) {
        Vector zipped[LANES];
        for (int i = 0; i < 8; i++) {
            zipped[2 * i] = __builtin_shuffle(block[i], block[i + 8], low);
            zipped[2 * i + 1] = __builtin_shuffle(block[i], block[i + 8], low + 8);
        }
        for (int i = 0; i < LANES; i++) block[i] = zipped[i];
    }
}

// Packs a right operand [K, N] into words [K / WORD, N].
inline Matrix pack_right(Matrix b, Buffer& buffer) {
    Matrix words = buffer.matrix(b.num_rows / WORD, b.num_columns);
    if (!b.is_transposed) {
        for (int k = 0; k < b.num_rows; k += WORD) {
            float *first = b[k], *last = b[k + WORD - 1], *row = words[k / WORD];
            for (int n = 0; n < b.num_columns; n += LANES)
                vector_at(row + n) = pack_across(vector_at(first + n), vector_at(last + n));
        }
        return words;
    }
    for (int n = 0; n < b.num_columns; n += LANES) {
        for (int k = 0; k < b.num_rows; k += LANES) {
            Vector block[LANES];
            for (int i = 0; i < LANES; i++) block[i] = vector_at(b[n + i] + k);
            transpose(block);
            for (int i = 0; i < LANES; i += WORD)
                vector_at(words[(k + i) / WORD] + n) = pack_across(block[i], block[i + WORD - 1]);
        }
    }
    return words;
}

// Packs a left operand [M, K] into words [M, K / WORD].
inline Matrix pack_left(Matrix a, Buffer& buffer) {
    if (a.is_transposed) return pack_right(a.t(), buffer).t();
    Matrix words = buffer.matrix(a.num_rows, a.num_columns / WORD);
    for (int m = 0; m < a.num_rows; m++)
        for (int k = 0; k < a.num_columns; k += LANES)
            pack_along(vector_at(a[m] + k), words[m] + k / WORD);
    return words;
}

// Computes a few vectors of each row of c, from packed operands. The sums stay in registers.
template <int VECTORS>
void multiply_panel(Matrix c, Matrix a, Matrix b, float alpha, float beta) {
    constexpr int HEIGHT = 8;
    long row_step = a.is_transposed ? 1 : a.stride;
    long word_step = a.is_transposed ? a.stride : 1;
    for (int m = 0; m < c.num_rows; m += HEIGHT) {
        Vector sums[HEIGHT][VECTORS];
        for (int i = 0; i < HEIGHT; i++)
            for (int j = 0; j < VECTORS; j++) sums[i][j] = Vector{};
        for (long k = 0; k < b.num_rows; k++) {
#pragma GCC unroll 8
            for (int i = 0; i < HEIGHT; i++) {
                Vector word = broadcast(a.data[(m + i) * row_step + k * word_step]);
                for (int j = 0; j < VECTORS; j++)
                    sums[i][j] = multiply_add(sums[i][j], word, vector_at(b[k] + j * LANES));
            }
        }
#pragma GCC unroll 8
        for (int i = 0; i < HEIGHT; i++) {
            for (int j = 0; j < VECTORS; j++) {
                Vector& result = vector_at(c[m + i] + j * LANES);
                result = beta == 0 ? alpha * sums[i][j] : alpha * sums[i][j] + beta * result;
            }
        }
    }
}

// c = alpha a b + beta c. The result may overwrite an operand, but must not be transposed.
inline void matmul(Matrix c, Matrix a, Matrix b, float alpha = 1, float beta = 0) {
    static Buffer left, right;
    bool is_gram = a.data == b.data && a.is_transposed != b.is_transposed;
    b = pack_right(b, right);
    a = is_gram ? b.t() : pack_left(a, left);
    int size = c.num_columns / LANES;
    int width = size % 3 == 0 ? 3 : size % 2 == 0 ? 2 : 1;
    auto panel =
        width == 3 ? multiply_panel<3> : width == 2 ? multiply_panel<2> : multiply_panel<1>;
    for (int n = 0; n < c.num_columns; n += width * LANES)
        panel(c.columns(n, width * LANES), a, b.columns(n, width * LANES), alpha, beta);
}
