// The gradient of `decentra.models.scratch.training_loss` for a Qwen3-MoE, and the updates of
// `decentra.models.optimizer`. `step.py` defines the constants, and calls the C functions.
//
// A `forward` method keeps what its `backward` needs. Parameters are offsets into two flat vectors:
// the weights, and their gradient. A name that starts with "d" is a gradient.

#include <algorithm>
#include <cmath>
#include <utility>

#include "matmul.h"

namespace {

float *weights, *gradient;

struct Parameter {
    int64_t offset, num_rows, num_columns;

    Matrix in(float* flat) const { return {flat + offset, int(num_rows), int(num_columns)}; }
    void forward(Matrix y, Matrix x, float beta = 0) const {
        matmul(y, x, in(weights).t(), 1, beta);
    }
    void backward(Matrix dx, Matrix dy, Matrix x, float beta = 0) const {
        matmul(in(gradient), dy.t(), x);
        matmul(dx, dy, in(weights), 1, beta);
    }
};

// The order of the fields is that of `parameter_names` in `step.py`.
struct LayerParameters {
    Parameter input_norm, q, k, v, q_norm, k_norm, o, post_attention_norm, router;
    struct {
        Parameter gate_up, down;
    } experts[NUM_EXPERTS];
};
struct Parameters {
    Parameter embedding, norm, head;
    LayerParameters layers[NUM_LAYERS];
};

inline float dot(float* a, float* b, int size) {
    Vector sums = {};
    for (int i = 0; i < size; i += LANES) sums += vector_at(a + i) * vector_at(b + i);
    return sum_of(sums);
}

// y += alpha x
inline void add(float* y, float* x, int size, float alpha = 1) {
    for (int i = 0; i < size; i += LANES) vector_at(y + i) += alpha * vector_at(x + i);
}

Matrix zeroed(Matrix x) {
    std::fill_n(x.data, x.num_rows * x.num_columns, 0.f);
    return x;
}

// Replaces each row of logits with probabilities, and returns the rows' logsumexp.
Matrix softmax(Matrix x) {
    static Buffer buffer;
    Matrix log_sums = buffer.matrix(x.num_rows, 1);
    for (int first = 0; first < x.num_rows; first += LANES) {
        Matrix rows = x.rows(first, LANES);
        Vector largest, sum;
        for (int t = 0; t < LANES; t++) {
            Vector maxima = vector_at(rows[t]);
            for (int i = 0; i < x.num_columns; i += LANES)
                maxima = max(maxima, vector_at(rows[t] + i));
            largest[t] = max_of(maxima);
        }
        for (int t = 0; t < LANES; t++) {
            Vector sums = {};
            for (int i = 0; i < x.num_columns; i += LANES)
                sums += vector_at(rows[t] + i) = exp(vector_at(rows[t] + i) - largest[t]);
            sum[t] = sum_of(sums);
        }
        for (int t = 0; t < LANES; t++) {
            for (int i = 0; i < x.num_columns; i += LANES) vector_at(rows[t] + i) *= 1 / sum[t];
        }
        for (int t = 0; t < LANES; t++) log_sums.data[first + t] = largest[t] + logf(sum[t]);
    }
    return log_sums;
}

inline void softmax_backward(float* d, float* p, int size) {
    float mean = dot(d, p, size);
    for (int i = 0; i < size; i += LANES)
        vector_at(d + i) = vector_at(p + i) * (vector_at(d + i) - mean);
}

inline Vector sigmoid(Vector x) { return 1 / (1 + exp(-x)); }

// Normalises each group of SIZE consecutive values.
template <int SIZE>
struct RmsNorm {
    Buffer normalised, scales, output;
    Matrix unit, scale, y;

    Matrix forward(Matrix x, Parameter gain) {
        unit = normalised.matrix(x.num_rows * x.num_columns / SIZE, SIZE);
        scale = scales.matrix(unit.num_rows, 1);
        y = output.matrix(x.num_rows, x.num_columns);
        for (int t = 0; t < unit.num_rows; t++)
            scale.data[t] = dot(x.data + t * SIZE, x.data + t * SIZE, SIZE);
        for (int t = 0; t < unit.num_rows; t++)
            scale.data[t] = 1 / sqrtf(scale.data[t] / SIZE + NORM_EPSILON);
        for (int t = 0; t < unit.num_rows; t++) {
#pragma omp simd
            for (int i = 0; i < SIZE; i++) {
                unit[t][i] = x.data[t * SIZE + i] * scale.data[t];
                y.data[t * SIZE + i] = unit[t][i] * weights[gain.offset + i];
            }
        }
        return y;
    }

    // dx = beta dx + the gradient of the input
    void backward(Matrix dx, Matrix dy, Parameter gain, float beta) {
        float dgain[SIZE] = {}, dunit[SIZE];
        for (int t = 0; t < unit.num_rows; t++) {
            for (int i = 0; i < SIZE; i++) {
                dgain[i] += dy.data[t * SIZE + i] * unit[t][i];
                dunit[i] = dy.data[t * SIZE + i] * weights[gain.offset + i];
            }
            float mean = dot(dunit, unit[t], SIZE) / SIZE;
            float* row = dx.data + t * SIZE;
#pragma omp simd
            for (int i = 0; i < SIZE; i++)
                row[i] = beta * row[i] + scale.data[t] * (dunit[i] - mean * unit[t][i]);
        }
        std::copy_n(dgain, SIZE, gradient + gain.offset);
    }
};

// Applies the rotary embedding in place. A `sign` of -1 is its backward pass.
void rotate(Matrix x, float sign) {
    constexpr int HALF = HEAD_DIM / 2;
    static struct Table {
        float cos[LENGTH][HALF], sin[LENGTH][HALF];
        Table() {
            for (int t = 0; t < LENGTH; t++)
                for (int i = 0; i < HALF; i++)
                    sincosf(t * powf(ROPE_THETA, -1.f * i / HALF), &sin[t][i], &cos[t][i]);
        }
    } table;
    for (int t = 0; t < x.num_rows; t++) {
        for (float* head = x[t]; head < x[t + 1]; head += HEAD_DIM) {
#pragma omp simd
            for (int i = 0; i < HALF; i++) {
                float cos = table.cos[t % LENGTH][i], sin = sign * table.sin[t % LENGTH][i];
                float a = head[i], b = head[HALF + i];
                head[i] = a * cos - b * sin;
                head[HALF + i] = b * cos + a * sin;
            }
        }
    }
}

struct Attention {
    static constexpr int BLOCK = 32;  // the queries that are computed at once
    const float scale = 1 / sqrtf(HEAD_DIM);
    RmsNorm<HIDDEN> norm;
    RmsNorm<HEAD_DIM> q_norm, k_norm;
    Buffer values, probabilities, outputs;
    Matrix v, all_p, o;

    // The queries of one head, the keys that they can attend to, and their probabilities.
    struct Block {
        int first_query, first_key, head;
        Matrix p;

        Matrix queries(Matrix x) const {
            return x.rows(first_query, BLOCK).columns(head * HEAD_DIM, HEAD_DIM);
        }
        Matrix keys(Matrix x) const {
            int group = head * NUM_KV_HEADS / NUM_HEADS;
            return x.rows(first_key, p.num_columns).columns(group * HEAD_DIM, HEAD_DIM);
        }
    };

    void for_each_block(auto visit) {
        float* next = all_p.data;
        for (int t = 0; t < v.num_rows; t += BLOCK) {
            int num_keys = t % LENGTH + BLOCK;
            for (int head = 0; head < NUM_HEADS; head++, next += BLOCK * num_keys)
                visit(Block{t, t - t % LENGTH, head, {next, BLOCK, num_keys}});
        }
    }

    // Adds the layer's output to x.
    void forward(Matrix x, const LayerParameters& w) {
        Matrix h = norm.forward(x, w.input_norm);
        o = outputs.matrix(x.num_rows, NUM_HEADS * HEAD_DIM);
        v = values.matrix(x.num_rows, NUM_KV_HEADS * HEAD_DIM);
        all_p = probabilities.matrix(x.num_rows * NUM_HEADS, LENGTH);
        w.q.forward(o, h);
        rotate(q_norm.forward(o, w.q_norm), 1);
        w.k.forward(v, h);
        rotate(k_norm.forward(v, w.k_norm), 1);
        w.v.forward(v, h);
        for_each_block([&](Block b) {
            matmul(b.p, b.queries(q_norm.y), b.keys(k_norm.y).t(), scale);
            for (int i = 0; i < BLOCK; i++) {
                float* last = b.p[i + 1] - BLOCK;
                for (int j = 0; j < BLOCK; j++) last[j] = j > i ? -1e9f : last[j];
            }
            softmax(b.p);
            matmul(b.queries(o), b.p, b.keys(v));
        });
        w.o.forward(x, o, 1);
    }

    // Adds the gradient through the layer to dx.
    void backward(Matrix dx, const LayerParameters& w) {
        static Buffer queries, keys, values, scores, hidden;
        Matrix dq = queries.matrix(o.num_rows, o.num_columns);  // first the gradient of o
        Matrix dk = zeroed(keys.matrix(v.num_rows, v.num_columns));
        Matrix dv = zeroed(values.matrix(v.num_rows, v.num_columns));
        Matrix dh = hidden.matrix(dx.num_rows, HIDDEN);
        w.o.backward(dq, dx, o);
        for_each_block([&](Block b) {
            Matrix dp = scores.matrix(BLOCK, b.p.num_columns);
            matmul(dp, b.queries(dq), b.keys(v).t());
            matmul(b.keys(dv), b.p.t(), b.queries(dq), 1, 1);
            for (int i = 0; i < BLOCK; i++) softmax_backward(dp[i], b.p[i], dp.num_columns);
            matmul(b.queries(dq), dp, b.keys(k_norm.y), scale);
            matmul(b.keys(dk), dp.t(), b.queries(q_norm.y), scale, 1);
        });
        rotate(dq, -1);
        rotate(dk, -1);
        q_norm.backward(dq, dq, w.q_norm, 0);
        k_norm.backward(dk, dk, w.k_norm, 0);
        w.q.backward(dh, dq, norm.y);
        w.k.backward(dh, dk, norm.y, 1);
        w.v.backward(dh, dv, norm.y, 1);
        norm.backward(dx, dh, w.input_norm, 1);
    }
};

struct Experts {
    struct Route {
        int token;
        float weight;
    };
    RmsNorm<HIDDEN> norm;
    Buffer probabilities, log_sums, projections;
    Matrix p, log_sum, all_gate_up;
    std::vector<Route> routes[NUM_EXPERTS];

    void route(Matrix h, Parameter router) {
        p = probabilities.matrix(h.num_rows, NUM_EXPERTS);
        log_sum = log_sums.matrix(h.num_rows, 1);
        router.forward(p, h);
        std::copy_n(softmax(p).data, h.num_rows, log_sum.data);
        for (auto& each : routes) each.clear();
        for (int t = 0; t < h.num_rows; t++) {
            float remaining[NUM_EXPERTS], sum = 0;
            int chosen[TOP_K] = {};
            std::copy_n(p[t], NUM_EXPERTS, remaining);
            for (int& e : chosen) {
                float largest = 0;
                for (float value : remaining) largest = std::max(largest, value);
                for (int i = NUM_EXPERTS - 1; i >= 0; i--) e = remaining[i] == largest ? i : e;
                sum += std::exchange(remaining[e], -1);
            }
            for (int e : chosen) routes[e].push_back({t, p[t][e] / sum});
        }
    }

    // Returns the rows of an expert's tokens, followed by rows of zeros up to a multiple of 16.
    Matrix gather(Matrix x, int e, Buffer& buffer) {
        int count = routes[e].size();
        Matrix rows = buffer.matrix((count + LANES - 1) / LANES * LANES, HIDDEN);
        for (int i = 0; i < count; i++) memcpy(rows[i], x[routes[e][i].token], 4 * HIDDEN);
        zeroed(rows.rows(count, rows.num_rows - count));
        return rows;
    }

    // Adds the layer's output to x.
    void forward(Matrix x, const LayerParameters& w) {
        static Buffer inputs, activations;
        Matrix h = norm.forward(x, w.post_attention_norm);
        route(h, w.router);
        all_gate_up = projections.matrix(TOP_K * x.num_rows + NUM_EXPERTS * LANES, 2 * WIDTH);
        for (int e = 0, first = 0; e < NUM_EXPERTS; e++) {
            Matrix rows = gather(h, e, inputs);
            Matrix gate_up = all_gate_up.rows(first, rows.num_rows);
            Matrix a = activations.matrix(rows.num_rows, WIDTH);
            first += rows.num_rows;
            w.experts[e].gate_up.forward(gate_up, rows);
            for (int t = 0; t < a.num_rows; t++) {
                for (int i = 0; i < WIDTH; i += LANES) {
                    Vector gate = vector_at(gate_up[t] + i), up = vector_at(gate_up[t] + WIDTH + i);
                    vector_at(a[t] + i) = gate * sigmoid(gate) * up;
                }
            }
            w.experts[e].down.forward(rows, a);
            for (int i = 0; auto [token, weight] : routes[e])
                add(x[token], rows[i++], HIDDEN, weight);
        }
    }

    // Adds the gradient through the layer, and that of its auxiliary losses, to dx.
    void backward(Matrix dx, const LayerParameters& w) {
        static Buffer inputs, outputs, activations, hidden, logits, chosen;
        Matrix dh = zeroed(hidden.matrix(dx.num_rows, HIDDEN));
        Matrix dlogits = zeroed(logits.matrix(dx.num_rows, NUM_EXPERTS));
        Matrix routing = zeroed(chosen.matrix(dx.num_rows, NUM_EXPERTS));
        for (int e = 0, first = 0; e < NUM_EXPERTS; e++) {
            Matrix rows = gather(norm.y, e, inputs), dy = gather(dx, e, outputs);
            Matrix gate_up = all_gate_up.rows(first, rows.num_rows);
            // `a` first holds its gradient and then its value, and `gate_up` the other way round.
            Matrix a = activations.matrix(rows.num_rows, WIDTH);
            first += rows.num_rows;
            matmul(a, dy, w.experts[e].down.in(weights));
            for (int t = 0; t < int(routes[e].size()); t++) {
                auto [token, weight] = routes[e][t];
                Vector dweights = {};
                for (int i = 0; i < WIDTH; i += LANES) {
                    Vector gate = vector_at(gate_up[t] + i), up = vector_at(gate_up[t] + WIDTH + i);
                    Vector s = sigmoid(gate), silu = gate * s, da = vector_at(a[t] + i);
                    dweights += da * silu * up;
                    vector_at(a[t] + i) = weight * silu * up;
                    vector_at(gate_up[t] + i) = weight * da * up * (s + silu * (1 - s));
                    vector_at(gate_up[t] + WIDTH + i) = weight * da * silu;
                }
                dlogits[token][e] = sum_of(dweights);
                routing[token][e] = weight;
            }
            matmul(w.experts[e].down.in(gradient), dy.t(), a);
            w.experts[e].gate_up.backward(dy, gate_up, rows);
            for (int i = 0; auto route : routes[e]) add(dh[route.token], dy[i++], HIDDEN);
        }
        for (int t = 0; t < dx.num_rows; t++) softmax_backward(dlogits[t], routing[t], NUM_EXPERTS);
        add_router_losses(dlogits);
        w.router.backward(dh, dlogits, norm.y, 1);
        norm.backward(dx, dh, w.post_attention_norm, 1);
    }

    void add_router_losses(Matrix dlogits) {
        float share = 1.f / (NUM_LAYERS * p.num_rows), loads[NUM_EXPERTS];
        for (int e = 0; e < NUM_EXPERTS; e++)
            loads[e] = float(NUM_EXPERTS) * routes[e].size() / p.num_rows;
        for (int t = 0; t < p.num_rows; t++) {
            float mean = dot(loads, p[t], NUM_EXPERTS), z = 2 * Z_LOSS_WEIGHT * log_sum.data[t];
#pragma omp simd
            for (int e = 0; e < NUM_EXPERTS; e++)
                dlogits[t][e] += share * p[t][e] * (BALANCING_WEIGHT * (loads[e] - mean) + z);
        }
    }
};

// Returns the cross entropy, and overwrites h with its gradient.
float cross_entropy(Matrix h, const uint8_t* tokens, Parameter head) {
    static Buffer buffer;
    Matrix logits = buffer.matrix(LENGTH, head.num_rows);
    float share = 1.f / (h.num_rows / LENGTH * (LENGTH - 1)), loss = 0;
    for (int first = 0; first < h.num_rows; first += LENGTH) {
        Matrix rows = h.rows(first, LENGTH);
        head.forward(logits, rows);
        softmax(logits);
        for (int t = 0; t < LENGTH - 1; t++) {
            float& target = logits[t][tokens[first + t + 1]];
            loss -= logf(target);
            target -= 1;
        }
        zeroed(logits.rows(LENGTH - 1, 1));
        matmul(head.in(gradient), logits.t(), rows, share, first > 0);
        matmul(rows, logits, head.in(weights), share);
    }
    return share * loss;
}

void orthogonalize(Matrix x) {
    static Buffer grams;
    constexpr float coefficients[] = {MUON_COEFFICIENTS};
    auto [a, b, c] = coefficients;
    bool is_wide = x.num_rows <= x.num_columns;
    int size = std::min(x.num_rows, x.num_columns);
    Matrix gram = grams.matrix(size, size);
    for (int step = 0; step < NEWTON_SCHULZ_STEPS; step++) {
        is_wide ? matmul(gram, x, x.t()) : matmul(gram, x.t(), x);
        matmul(gram, gram.t(), gram, c, b);
        is_wide ? matmul(x, gram, x, 1, a) : matmul(x, x, gram, 1, a);
    }
}

}  // namespace

// Writes the gradient for tokens [num_rows, LENGTH], and returns the cross entropy. Each expert's
// tokens are added to `routed` [NUM_LAYERS, NUM_EXPERTS].
extern "C" float backpropagate(float* flat_weights, float* flat_gradient, const Parameters* w,
                               const uint8_t* tokens, int num_rows, int64_t* routed) {
    static Attention attention[NUM_LAYERS];
    static Experts experts[NUM_LAYERS];
    static RmsNorm<HIDDEN> norm;
    static Buffer stream;
    weights = flat_weights;
    gradient = flat_gradient;
    Matrix x = stream.matrix(num_rows * LENGTH, HIDDEN);
    for (int t = 0; t < x.num_rows; t++)
        memcpy(x[t], w->embedding.in(weights)[tokens[t]], 4 * HIDDEN);
    for (int l = 0; l < NUM_LAYERS; l++) {
        attention[l].forward(x, w->layers[l]);
        experts[l].forward(x, w->layers[l]);
        for (auto& routes : experts[l].routes) *routed++ += routes.size();
    }
    Matrix h = norm.forward(x, w->norm), dx = x;
    float loss = cross_entropy(h, tokens, w->head);
    norm.backward(dx, h, w->norm, 0);
    for (int l = NUM_LAYERS - 1; l >= 0; l--) {
        experts[l].backward(dx, w->layers[l]);
        attention[l].backward(dx, w->layers[l]);
    }
    Matrix dembedding = zeroed(w->embedding.in(gradient));
    for (int t = 0; t < x.num_rows; t++)
        if (tokens[t] != PAD_TOKEN) add(dembedding[tokens[t]], dx[t], HIDDEN);
    return loss;
}

// Scales a gradient down to a norm of at most `max_norm`.
extern "C" void clip(float* g, int size, float max_norm) {
    float scale = max_norm / sqrtf(dot(g, g, size));
    if (scale < 1)
        for (int i = 0; i < size; i++) g[i] *= scale;
}

// Applies `raise_head_moments`.
extern "C" void raise_head_moments(float* g, float* v, const Parameters* w, float beta2) {
    float squares[HIDDEN] = {}, weight = (1 - beta2) * HEAD_MOMENT_FLOOR / w->head.num_rows;
    Matrix rows = w->head.in(g);
    for (int t = 0; t < rows.num_rows; t++)
        for (int i = 0; i < HIDDEN; i++) squares[i] += rows[t][i] * rows[t][i];
    for (int t = 0; t < rows.num_rows; t++) add(w->head.in(v)[t], squares, HIDDEN, weight);
}

// Applies `muon_step` to some matrices.
extern "C" void muon(float* flat_weights, float* flat_gradient, float* momenta,
                     const Parameter* matrices, int count, float lr, float momentum, float decay) {
    static Buffer buffer;
    for (const Parameter* p = matrices; p < matrices + count; p++) {
        float *w = flat_weights + p->offset, *g = flat_gradient + p->offset;
        float* m = momenta + p->offset;
        Matrix x = buffer.matrix(p->num_rows, p->num_columns);
        int size = x.num_rows * x.num_columns;
#pragma omp simd
        for (int i = 0; i < size; i++) {
            m[i] += (1 - momentum) * (g[i] - m[i]);
            x.data[i] = g[i] + momentum * (m[i] - g[i]);
        }
        float norm = std::max(sqrtf(dot(x.data, x.data, size)), MIN_NORM);
        for (int i = 0; i < size; i++) x.data[i] /= norm;
        orthogonalize(x);
        float step_size = lr * UPDATE_RMS * sqrtf(std::max(x.num_rows, x.num_columns));
#pragma omp simd
        for (int i = 0; i < size; i++) w[i] = (1 - lr * decay) * w[i] - step_size * x.data[i];
    }
}

// Applies step number `step` of AdamW, counted from 1, to some parameters.
extern "C" void adamw(float* w, float* g, float* m, float* v, const Parameter* parameters,
                      int count, int step, float lr, float beta1, float beta2, float epsilon,
                      float decay) {
    float step_size = lr / (1 - powf(beta1, step)), correction = sqrtf(1 - powf(beta2, step));
    for (const Parameter* p = parameters; p < parameters + count; p++) {
#pragma omp simd
        for (int64_t i = p->offset; i < p->offset + p->num_rows * p->num_columns; i++) {
            m[i] += (1 - beta1) * (g[i] - m[i]);
            v[i] += (1 - beta2) * (g[i] * g[i] - v[i]);
            w[i] = (1 - lr * decay) * w[i] -
                   step_size * m[i] / (sqrtf(v[i]) / correction + epsilon);
        }
    }
}
