// Test application on nacos-sdk-go 2.x, which uses gRPC. See ../README.md for its interface.
package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sort"
	"strconv"
	"strings"

	"github.com/nacos-group/nacos-sdk-go/v2/clients"
	"github.com/nacos-group/nacos-sdk-go/v2/common/constant"
	"github.com/nacos-group/nacos-sdk-go/v2/model"
	"github.com/nacos-group/nacos-sdk-go/v2/vo"
)

const group = "DEFAULT_GROUP"

var stdout = os.Stdout

func emit(event map[string]any) {
	json.NewEncoder(stdout).Encode(event)
}

func report(ok bool, err error) bool {
	if err == nil && !ok {
		err = errors.New("the call returned false")
	}
	if err != nil {
		emit(map[string]any{"event": "error", "message": err.Error()})
	}
	return err == nil
}

func must(ok bool, err error) {
	if !report(ok, err) {
		os.Exit(1)
	}
}

func number(text string) uint64 {
	value, err := strconv.ParseUint(text, 10, 16)
	must(true, err)
	return value
}

func onConfig(_, _, _, content string) {
	emit(map[string]any{"event": "config", "content": content})
}

func onInstances(instances []model.Instance, err error) {
	if !report(true, err) {
		return
	}
	addresses := []string{}
	for _, instance := range instances {
		if instance.Healthy && instance.Enable {
			addresses = append(addresses, fmt.Sprintf("%s:%d", instance.Ip, instance.Port))
		}
	}
	sort.Strings(addresses)
	emit(map[string]any{"event": "instances", "instances": addresses})
}

func main() {
	os.Stdout = os.Stderr // Keeps the library's output out of the event stream.
	service, ip, port := os.Getenv("APP_SERVICE"), os.Getenv("APP_IP"), number(os.Getenv("APP_PORT"))
	dataID := os.Getenv("APP_DATA_ID")

	options := vo.NacosClientParam{ClientConfig: &constant.ClientConfig{
		NamespaceId:          os.Getenv("NACOS_NAMESPACE"),
		CacheDir:             os.Getenv("APP_DIR") + "/cache",
		LogDir:               os.Getenv("APP_DIR") + "/logs",
		NotLoadCacheAtStart:  true,
		UpdateCacheWhenEmpty: true,
	}}
	if password := os.Getenv("NACOS_PASSWORD"); password != "" {
		options.ClientConfig.Username, options.ClientConfig.Password = "app", password
	}
	for _, server := range strings.Split(os.Getenv("NACOS_SERVERS"), ",") {
		host, port, _ := strings.Cut(server, ":")
		options.ServerConfigs = append(options.ServerConfigs, *constant.NewServerConfig(host, number(port)))
	}
	naming, err := clients.NewNamingClient(options)
	must(true, err)
	config, err := clients.NewConfigClient(options)
	must(true, err)

	must(naming.RegisterInstance(vo.RegisterInstanceParam{
		ServiceName: service, GroupName: group, Ip: ip, Port: port,
		Weight: 1, Enable: true, Healthy: true, Ephemeral: true,
		Metadata: map[string]string{"app.client": "go2"},
	}))
	must(true, naming.Subscribe(&vo.SubscribeParam{
		ServiceName: os.Getenv("APP_PEER"), GroupName: group, SubscribeCallback: onInstances,
	}))
	content, err := config.GetConfig(vo.ConfigParam{DataId: dataID, Group: group})
	must(content != "", err)
	onConfig("", "", "", content)
	must(true, config.ListenConfig(vo.ConfigParam{DataId: dataID, Group: group, OnChange: onConfig}))
	emit(map[string]any{"event": "ready"})

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		switch command, argument, _ := strings.Cut(input.Text(), " "); command {
		case "publish":
			report(config.PublishConfig(vo.ConfigParam{DataId: dataID, Group: group, Content: argument}))
		case "deregister":
			report(naming.DeregisterInstance(vo.DeregisterInstanceParam{
				ServiceName: service, GroupName: group, Ip: ip, Port: port, Ephemeral: true,
			}))
		case "services":
			page := vo.GetAllServiceInfoParam{GroupName: group, PageNo: 1, PageSize: 1000}
			if list, err := naming.GetAllServicesInfo(page); report(true, err) {
				names := append([]string{}, list.Doms...)
				sort.Strings(names)
				emit(map[string]any{"event": "services", "services": names})
			}
		default:
			report(false, errors.New("unknown command: "+command))
		}
	}
}
