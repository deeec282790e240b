package etcdtest

import (
	"bufio"
	"context"
	"errors"
	"fmt"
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
	value, found := all[name]
	if err == nil && !found {
		err = errors.New("no such series")
	}
	return value, err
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
	all, lines := map[string]float64{}, bufio.NewScanner(resp.Body)
	for lines.Scan() {
		line := lines.Text()
		if i := strings.LastIndexByte(line, ' '); i > 0 && line[0] != '#' {
			if all[line[:i]], err = strconv.ParseFloat(line[i+1:], 64); err != nil {
				return nil, err
			}
		}
	}
	return all, lines.Err()
}
