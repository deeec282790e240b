package etcdtest

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
)

// Metric returns the sum of a metric over the members at the given endpoints. name must include the
// labels, exactly as etcd prints them.
func Metric(ctx context.Context, name string, endpoints ...string) (sum float64, err error) {
	for _, endpoint := range endpoints {
		value, err := metricAt(ctx, endpoint, name)
		if err != nil {
			return 0, fmt.Errorf("metric %s at %s: %w", name, endpoint, err)
		}
		sum += value
	}
	return sum, nil
}

func metricAt(ctx context.Context, endpoint, name string) (float64, error) {
	all, err := Metrics(ctx, endpoint)
	if err != nil {
		return 0, err
	}

	value, found := all[name]
	if !found {
		return 0, errors.New("no such series")
	}
	return value, nil
}

// Metrics returns all series of the member at an endpoint, keyed by name and labels.
func Metrics(ctx context.Context, endpoint string) (map[string]float64, error) {
	if !strings.Contains(endpoint, "://") {
		endpoint = "http://" + endpoint
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	req.Close = true // an idle connection would distort tests that count open files

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	return parseMetrics(resp.Body)
}

// parseMetrics reads series in Prometheus's text format.
func parseMetrics(r io.Reader) (map[string]float64, error) {
	all := map[string]float64{}
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		line := lines.Text()
		series, number, found := strings.CutLast(line, " ")
		if !found || line[0] == '#' {
			continue // a blank line or a comment
		}

		value, err := strconv.ParseFloat(number, 64)
		if err != nil {
			return nil, err
		}
		all[series] = value
	}
	return all, lines.Err()
}
